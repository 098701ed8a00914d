package coverage

import (
	"cmp"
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

// Change is a change to the configuration, or to the value of a stored certificate.
type Change struct {
	Before, After *resource.Configuration
	Stored        Stored
	StoredBefore  *Stored // nil if no secret changes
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
// certificate is removed or replaced. It is silent about any proxy whose certificates are not fully known.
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
	for _, p := range c.proxies() {
		after := p.uncovered(c.After, &c.Stored)
		if len(after) == 0 {
			continue
		}

		wasCovered := map[string]bool{} // for the hosts that existed before
		for _, host := range Hosts(c.Before, p.selector) {
			wasCovered[host.Name] = true
		}
		for _, host := range p.uncovered(c.Before, cmp.Or(c.StoredBefore, &c.Stored)) {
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

// proxies groups the proxies that users connect to, so that a large mesh needs only a few comparisons.
func (c *Change) proxies() map[[3]string]*proxies {
	groups := map[[3]string]*proxies{}
	for _, n := range c.Stored.Keyring.TrustedNodes() {
		files := c.Files(n.ID)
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
	// With trusted proxies, users may see a load balancer's certificates instead.
	if config.Settings != nil && len(config.Settings.TrustedProxies) > 0 {
		return nil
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

	return slices.DeleteFunc(Hosts(config, p.selector),
		func(h Host) bool { return names.Covers(h.Name) || partly[h.Name] })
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
	if c.StoredBefore != nil {
		text = fmt.Sprintf("%s: no certificate covers %s on %s anymore, so browsers now refuse to connect: store "+
			"the previous certificate again, and give a certificate for other hosts its own secret", ref,
			phrase.Some(hosts, maxNamed), phrase.Some(nodes, maxNamed))
	}

	objects := []string{finding.Object(ref.String())}
	for _, host := range hosts {
		objects = append(objects, diag.Host.Ref(host))
	}
	return finding.New(diag.FindingCertificateMissing, text, objects...)
}
