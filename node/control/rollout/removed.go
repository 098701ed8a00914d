package rollout

import (
	"fmt"
	"iter"
	"maps"
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/cluster/fleet/removal"
	"github.com/iapmesh/iapmesh/cluster/health"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/text/lazy"
	"github.com/iapmesh/iapmesh/internal/text/shell"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// announcementsExpire is how long witnesses may keep reporting a proxy after it has stopped.
const announcementsExpire = removal.HeardFor + keyring.LiveWithin

// hostAndPort matches an address that is safe to print in a command. Nodes choose their own addresses.
var hostAndPort = lazy.MustCompile(`^[\w.:%\[\]-]+$`)

// heardProxy is a deleted or revoked proxy that other nodes still hear from.
type heardProxy struct {
	*keyring.Node
	witness *keyring.Node // the first of those nodes in sort order
}

// address returns the proxy's mesh address, or a placeholder if that is not safe to print.
func (p heardProxy) address() string {
	if !hostAndPort.MatchString(p.Addresses.Mesh) {
		return "HOST:PORT"
	}
	return p.Addresses.Mesh
}

// addressFlag returns the flag that sends a signed revocation to the proxy.
func (p heardProxy) addressFlag() string { return "--address " + shell.Quote(p.address()) }

// stopCommand returns the command that makes the proxy stop serving. It returns "" for a control node, which
// keeps serving after a signed revocation because its vote may be needed (see keyring.Contents.Deny).
func (p heardProxy) stopCommand() string {
	if p.HasRole(keyring.RoleControl) {
		return ""
	}
	return "iapmesh revoke node " + p.ID + " " + p.addressFlag()
}

// witnessReports yields the live, trusted and non-private nodes that report removed proxies.
func (t *Tracker) witnessReports(v *state.View) iter.Seq2[*keyring.Node, *iapmeshv1.RemovedProxies] {
	t.Reports.mu.Lock()
	reports := maps.Clone(t.Reports.removed)
	t.Reports.mu.Unlock()

	return func(yield func(*keyring.Node, *iapmeshv1.RemovedProxies) bool) {
		for id, report := range reports {
			n := v.Keyring.Nodes[id]
			if n != nil && n.Trusted() && !n.Private && t.Reports.Live(id) && !yield(n, report.RemovedProxies) {
				return
			}
		}
	}
}

// heardProxies returns the deleted and revoked proxies that other nodes still hear from, by ID.
func (t *Tracker) heardProxies(v *state.View) map[string]heardProxy {
	proxies := map[string]heardProxy{}
	add := func(witness *keyring.Node, ids []string, credible func(*keyring.Node) bool) {
		for _, id := range ids {
			n := v.Keyring.Nodes[id]
			known, ok := proxies[id]
			if (!ok || keyring.CompareNodes(witness, known.witness) < 0) && removal.IsRemovedProxy(n) && credible(n) {
				proxies[id] = heardProxy{n, witness}
			}
		}
	}

	for witness, removed := range t.witnessReports(v) {
		add(witness, removed.Serving, t.believesAnnouncement)
		add(witness, removed.InGossip, t.believesGossip)
	}
	return proxies
}

// believesAnnouncement reports whether a proxy is serving, given that it said so to a witness. A confirmation
// that the proxy has stopped overrides only the announcements that may be older, because a copy of the proxy
// may have sent that confirmation.
func (t *Tracker) believesAnnouncement(n *keyring.Node) bool {
	return !t.hasStopped(n) || t.observedSince(t.lastStopStatus(n.ID).heard) > announcementsExpire
}

// believesGossip reports whether a proxy is running, given that a witness sees it in gossip. Gossip needs
// time to notice that a node has exited or died.
func (t *Tracker) believesGossip(n *keyring.Node) bool {
	report, _ := t.Reports.Get(n.ID)
	return !t.hasStopped(n) && t.observedSince(report.At) >= gossipSettles
}

// observedSince returns how long this node has been the leader since the given time.
func (t *Tracker) observedSince(at time.Time) time.Duration {
	_, leading := t.Leading()
	return min(t.Now().Sub(at), t.Now().Sub(leading))
}

// removedProxyWarnings returns a warning for each deleted or revoked proxy that other nodes still hear from.
// Beyond summaryNames proxies, the rest share one warning.
func (t *Tracker) removedProxyWarnings(v *state.View) (out []*iapmeshv1.Warning) {
	proxies := slices.SortedFunc(maps.Values(t.heardProxies(v)), func(a, b heardProxy) int {
		return keyring.CompareNodes(a.Node, b.Node)
	})

	var rest []*keyring.Node
	for i, p := range proxies {
		if i < summaryNames {
			out = append(out, p.warning())
		} else {
			rest = append(rest, p.Node)
		}
	}

	if len(rest) > 0 {
		out = append(out, &iapmeshv1.Warning{
			Kind: iapmeshv1.WarningKind_WARNING_KIND_NODE_BEHIND, Code: diag.WarnRemovedProxy,
			Subject: health.SubjectManyNodes, Count: uint32(len(rest)), Objects: nodeRefs(rest),
			Command: "iapmesh status --change " + v.Revision.String(),
			Text: fmt.Sprintf("%d deleted or revoked proxies are still running in total, and may serve revoked users",
				len(proxies)),
		})
	}
	return out
}

func (p heardProxy) warning() *iapmeshv1.Warning {
	w := &iapmeshv1.Warning{
		Kind: iapmeshv1.WarningKind_WARNING_KIND_NODE_BEHIND, Code: diag.WarnRemovedProxy, Subject: p.ID,
		Since: state.Stamp(p.StateSince), Command: p.stopCommand(),
		Text: fmt.Sprintf("node %s in %s was %s, but %s still hears from it, so it may serve revoked users. "+
			"Stop its process or machine", p.Name, p.Region, whyUnconfirmed(p.Node), p.witness.Name),
	}

	if w.Command == "" {
		w.Text += ". Until then, send each revocation to it directly"
		w.Command = "iapmesh revoke user ACCOUNT --block " + p.addressFlag()
		return w
	}

	w.Text += ", or revoke it directly"
	if p.State != keyring.NodeRevoked {
		w.Text += ", which may sign all users out"
	}
	return w
}
