package rollout

import (
	"cmp"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/cluster/health"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// advertised is an address that must be unique to one node. Proxy addresses are exempt, because a load
// balancer may serve several proxies.
type advertised struct{ field, address string }

// duplicateAddressWarnings returns warnings for running nodes that advertise the same mesh or gossip address.
// There is one warning for each region, and one for duplicates between regions.
func (t *Tracker) duplicateAddressWarnings(v *state.View) (out []*iapmeshv1.Warning) {
	shared := t.sharedAddresses(v)
	causes, nodes := map[string][]string{}, map[string][]*keyring.Node{}
	for _, a := range slices.SortedFunc(maps.Keys(shared), func(a, b advertised) int {
		return cmp.Or(cmp.Compare(b.field, a.field), cmp.Compare(a.address, b.address))
	}) {
		for pool, same := range a.conflicts(shared[a]) {
			nodes[pool] = append(nodes[pool], same...)
			causes[pool] = append(causes[pool],
				fmt.Sprintf("nodes %s advertise the same %s address %s", someNodes(same), a.field, a.address))
		}
	}

	for pool, texts := range causes {
		text := strings.Join(texts[:min(len(texts), health.MaxOfKind)], "; ")
		if more := len(texts) - health.MaxOfKind; more > 0 {
			text += fmt.Sprintf("; and %d more", more)
		}
		out = append(out, &iapmeshv1.Warning{Kind: iapmeshv1.WarningKind_WARNING_KIND_GOSSIP, Subject: pool,
			Code: diag.WarnDuplicateAddress, Text: text, Command: "iapmesh doctor", Objects: nodeRefs(nodes[pool])})
	}
	return out
}

// sharedAddresses returns the addresses that several running nodes report. It ignores nodes that started
// recently, because a node whose address they took over may still appear live.
func (t *Tracker) sharedAddresses(v *state.View) map[advertised][]*keyring.Node {
	all := map[advertised][]*keyring.Node{}
	for n, report := range t.liveReports(v.Keyring.NodesByRegion()) {
		if n.Private || !t.hasSettled(n) { // each private proxy may be in a network of its own
			continue
		}

		own := report.GetAddresses()
		for _, a := range []advertised{{"mesh", own.GetMesh()}, {"gossip", own.GetGossip()}} {
			if a.address != "" && !strings.HasSuffix(a.address, ":0") {
				a.address = strings.ToLower(a.address)
				all[a] = append(all[a], n)
			}
		}
	}

	maps.DeleteFunc(all, func(_ advertised, nodes []*keyring.Node) bool { return len(nodes) < 2 })
	return all
}

// conflicts groups the nodes for which sharing the address is a problem. The result is keyed by region, or by
// betweenRegions for a conflict across regions. Regions may be separate networks, so nodes in different
// regions can share a private address, unless other regions must connect to it.
func (a advertised) conflicts(nodes []*keyring.Node) map[string][]*keyring.Node {
	pools, controls, meshWide := map[string][]*keyring.Node{}, 0, isPublic(a.address)
	for _, n := range nodes {
		pools[n.Region] = append(pools[n.Region], n)
		if n.HasRole(keyring.RoleControl) {
			controls++
		}
		meshWide = meshWide || a.field == "mesh" && !n.OnlyProxy()
	}
	if len(pools) > 1 && (meshWide || controls > 1) {
		return map[string][]*keyring.Node{betweenRegions: nodes}
	}

	maps.DeleteFunc(pools, func(_ string, same []*keyring.Node) bool { return len(same) < 2 })
	return pools
}

// isPublic reports whether an address is a public IP address, and thus the same endpoint in every network.
// Host names are not, because they may resolve differently in each network.
func isPublic(address string) bool {
	parsed, err := netip.ParseAddrPort(address)
	ip := parsed.Addr().Unmap()
	carrierNAT := netip.MustParsePrefix("100.64.0.0/10")
	return err == nil && ip.IsGlobalUnicast() && !ip.IsPrivate() && !carrierNAT.Contains(ip)
}
