package coverage

import (
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/diag/finding"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/resource"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const (
	maxFindings = 20 // resources that get their own finding
	maxNamed    = 5  // hosts or nodes that one finding names
)

// Change is a change to the configuration.
type Change struct {
	Before, After *resource.Configuration
	Stored        Stored
	// Files returns the certificate files that a node has reported, or nil if they are unknown.
	Files func(nodeID string) *iapmeshv1.CertificateFiles
}

// proxies is a group of proxies that serve the same hosts with the same certificates.
type proxies struct {
	region, selector string
	files            []string // the names in their certificate files
	nodes            []string // node names
}

// gap lists a resource's hosts that lack a certificate, and the nodes on which they do.
type gap struct{ hosts, nodes map[string]bool }

// Findings warns about each host that the change leaves without a certificate, because the host is new or its
// certificate is removed. It is silent about any proxy whose certificates are not fully known.
func (c *Change) Findings() (out finding.List) {
	if c.After.Settings == nil {
		return nil
	}

	gaps := c.gaps()
	for i, ref := range slices.SortedFunc(maps.Keys(gaps), resource.Ref.Compare) {
		if i == maxFindings {
			text := fmt.Sprintf("no certificate covers the hosts of %s",
				phrase.Count(len(gaps)-i, "more resource"))
			return append(out, finding.New(diag.FindingCertificateMissing, text))
		}
		out = append(out, c.describe(ref, gaps[ref]))
	}
	return out
}

func (c *Change) gaps() map[resource.Ref]gap {
	// A missing secret has its own warning, and may cover any new host once it is set.
	awaited := c.Stored.awaited(c.After.Settings)

	gaps := map[resource.Ref]gap{}
	for _, p := range groupProxies(c.Stored.Keyring, c.Files) {
		after := p.uncovered(c.After, &c.Stored)
		if len(after) == 0 {
			continue
		}

		wasCovered := map[string]bool{} // for the hosts that existed before
		for _, host := range Hosts(c.Before, p.selector) {
			wasCovered[host.Name] = true
		}
		for _, host := range p.uncovered(c.Before, &c.Stored) {
			wasCovered[host.Name] = false // the mesh's status already warns about it
		}

		for _, host := range after {
			if covered, existed := wasCovered[host.Name]; existed && !covered || !existed && awaited {
				continue
			}
			if _, ok := gaps[host.Resource]; !ok {
				gaps[host.Resource] = gap{hosts: map[string]bool{}, nodes: map[string]bool{}}
			}

			g := gaps[host.Resource]
			g.hosts[host.Name] = true
			for _, node := range p.nodes {
				g.nodes[node] = true
			}
		}
	}
	return gaps
}

// groupProxies groups the proxies that users connect to and whose files are known, so that a large mesh needs
// only a few comparisons.
func groupProxies(
	keys *keyring.Snapshot, filesOf func(nodeID string) *iapmeshv1.CertificateFiles,
) map[[3]string]*proxies {
	groups := map[[3]string]*proxies{}
	for _, n := range keys.TrustedNodes() {
		files := filesOf(n.ID)
		if !n.HasRole(keyring.RoleProxy) || n.Private || files == nil || files.Incomplete {
			continue
		}

		key := [3]string{n.Region, n.RouteSelector, strings.Join(files.Names, " ")}
		if groups[key] == nil {
			groups[key] = &proxies{region: n.Region, selector: n.RouteSelector, files: files.Names}
		}
		groups[key].nodes = append(groups[key].nodes, n.Name)
	}
	return groups
}

// uncovered returns the hosts for which the proxies have no certificate under a configuration.
func (p *proxies) uncovered(config *resource.Configuration, stored *Stored) []Host {
	extentOf := p.coverage(config, stored)
	return slices.DeleteFunc(Hosts(config, p.selector),
		func(h Host) bool { return extentOf(h.Name) > notCovered })
}

// extent says how much of a host the certificates cover.
type extent int

const (
	notCovered    extent = iota
	partlyCovered        // a wildcard host, some of whose subdomains have certificates
	fullyCovered
)

// coverage returns a function that tells how well the proxies' certificates cover a host.
func (p *proxies) coverage(config *resource.Configuration, stored *Stored) func(host string) extent {
	// With trusted proxies, users may see a load balancer's certificates instead.
	if config.Settings != nil && len(config.Settings.TrustedProxies) > 0 {
		return func(string) extent { return fullyCovered }
	}

	names := Names{}
	names.Add(p.files...)
	names.Add(stored.Names(config, p.region, p.selector)...)
	names.Add(ACMEHosts(config, true)...) // whether the CA issues a wildcard shows only later

	// A wildcard host may be meant for just the few subdomains that have their own certificates.
	partly := map[string]bool{}
	for name := range names {
		_, domain, _ := strings.Cut(name, ".")
		wildcard := "*." + domain
		if config.HasRoute(name, func(r *resource.Route) bool { return slices.Contains(r.Hosts, wildcard) }) {
			partly[wildcard] = true
		}
	}

	return func(host string) extent {
		switch {
		case names.Covers(host):
			return fullyCovered
		case partly[host]:
			return partlyCovered
		}
		return notCovered
	}
}

func (c *Change) describe(ref resource.Ref, g gap) *iapmeshv1.Finding {
	hosts, nodes := slices.Sorted(maps.Keys(g.hosts)), slices.Sorted(maps.Keys(g.nodes))
	acme := "set acme in Settings"
	if c.After.Settings.ACME != nil {
		acme = "extend acme.hosts in Settings"
	}

	text := fmt.Sprintf("%s: no certificate covers %s on %s, so browsers will refuse to connect: store one "+
		"with \"cat fullchain.pem privkey.pem | iapmesh set secret NAME --file -\" and add {secret: NAME} to "+
		"certificates in Settings, or %s", ref, phrase.Some(hosts, maxNamed), phrase.Some(nodes, maxNamed), acme)

	objects := []string{finding.Object(ref.String())}
	for _, host := range hosts {
		objects = append(objects, diag.Host.Ref(host))
	}
	return finding.New(diag.FindingCertificateMissing, text, objects...)
}
