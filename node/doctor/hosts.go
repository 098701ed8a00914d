// Package doctor runs end-to-end checks of everything that users' requests depend on: DNS, ports,
// certificates, identity providers, rules, upstreams and aggregators. A control node queries the nodes
// (Mesh), and each node runs the checks from its own vantage point (Node).
//
// Invariants. Requests never specify an address: only configured addresses are contacted, and redirects never
// lead elsewhere. A result is OK only if a response has confirmed it. Runs are limited in duration and rate.
//
// The CLI reports warnings, quorum and versions itself, based on the mesh's status.
package doctor

import (
	"cmp"
	"crypto/tls"
	"fmt"
	"maps"
	"net"
	"slices"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/cluster/health"
	"github.com/iapmesh/iapmesh/internal/keypair"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// certificateNotice is how long before a long-lived certificate expires a warning is raised.
const certificateNotice = 14 * 24 * time.Hour

// certificates provides the certificates of one listener. It is implemented by proxy.Certificates.
type certificates interface {
	// Shown returns the certificate that is served for a name, and its file or secret, if any.
	Shown(name string) (c *tls.Certificate, file string)
	// Alternatives returns the certificates for a name that are served to clients with other key types.
	Alternatives(name string) []*keypair.Pair
	Names() []string // the names in the certificate files and stored certificates
}

// Hosts describes the hosts that a node serves, and their certificates.
type Hosts struct {
	NodeID  string
	Users   certificates // nil if the node does not listen for users
	Console certificates // nil if the node has no console
	Proxy   certificates // like Users, but also set for a proxy that only dials out
}

// userHosts returns the sorted hosts that users access at this node. Hosts served by an ingress are omitted
// unless all is set.
func (h *Hosts) userHosts(v *state.View, all bool) (hosts []string) {
	if h.Users == nil || v.Keyring.IsPrivate(h.NodeID) {
		return nil
	}
	if s := v.Config.Settings; s != nil {
		hosts = append([]string{s.SignInHost}, s.SignInReturnHosts...)
	}
	for _, r := range v.Config.Routes {
		if v.Selects(v.Keyring.Nodes[h.NodeID], r) && (all || !viaIngress(r)) {
			hosts = append(hosts, r.Hosts...)
		}
	}
	slices.Sort(hosts)
	return slices.Compact(hosts)
}

func viaIngress(r *resource.Route) bool { return len(r.Upstreams) == 0 && !r.AnswersItself() }

// consoleHosts splits the console's hosts into the hosts for which this node has a certificate, and the
// others. Each control node may have its own host name, so if this node has a certificate for only some
// hosts, the others may belong to other control nodes.
func (h *Hosts) consoleHosts(v *state.View) (own, others []string) {
	if h.Console == nil || v.Config.Settings == nil {
		return nil, nil
	}
	all := v.Config.Settings.Console.Hosts
	for _, host := range all {
		if covers(h.Console, host) {
			own = append(own, host)
		} else {
			others = append(others, host)
		}
	}
	if len(own) == 0 || !slices.ContainsFunc(v.Keyring.TrustedNodes(), func(n *keyring.Node) bool {
		return n.ID != h.NodeID && n.HasRole(keyring.RoleControl)
	}) {
		return all, nil
	}
	return own, others
}

// exampleOf returns a concrete name that matches host, which may be a wildcard.
func exampleOf(host string) string { return strings.Replace(host, "*", anyLabel, 1) }

func covers(from certificates, host string) bool {
	c, _ := from.Shown(exampleOf(host))
	return c != nil && c.Leaf.VerifyHostname(exampleOf(host)) == nil
}

// namesIn caches the DNS names of certificates. VerifyHostname scans all names for each host, which takes
// seconds for a certificate with thousands of names.
type namesIn map[*tls.Certificate]map[string]bool

func (n namesIn) covers(c *tls.Certificate, host string) bool {
	if n[c] == nil {
		n[c] = map[string]bool{}
		for _, name := range c.Leaf.DNSNames {
			n[c][name] = true
		}
	}
	return n[c][host] && net.ParseIP(host) == nil || c.Leaf.VerifyHostname(host) == nil
}

// shown is a certificate and the hosts for which a node serves it.
type shown struct {
	certificate *tls.Certificate // nil if there is no certificate
	file        string           // a path or "secret NAME"; empty for an ACME certificate
	covers      bool
	hosts       []string
}

func (s *shown) name() string {
	if s.file == "" {
		return "the certificate for " + health.Some(s.hosts) + " (ACME)"
	}
	return "the certificate for " + health.Some(s.hosts) + " (" + s.file + ")"
}

// shown groups the hosts by certificate. The groups are sorted by their first host.
func (h *Hosts) shown(v *state.View) []*shown {
	type key struct {
		certificate *tls.Certificate
		covers      bool
	}

	groups := map[key]*shown{}
	named := namesIn{}
	group := func(host string, c *tls.Certificate, file string) {
		k := key{c, c != nil && named.covers(c, exampleOf(host))}
		if groups[k] == nil {
			groups[k] = &shown{certificate: c, file: file, covers: k.covers}
		}
		groups[k].hosts = append(groups[k].hosts, host)
	}
	add := func(from certificates, hosts []string) {
		for _, host := range hosts {
			c, file := from.Shown(exampleOf(host))
			group(host, c, file)
			for _, pair := range from.Alternatives(exampleOf(host)) {
				group(host, &pair.Certificate, pair.File)
			}
		}
	}

	users, _ := h.withSingleNames(v)
	console, _ := h.consoleHosts(v)
	add(h.Users, users)
	add(h.Console, console)
	return slices.SortedFunc(maps.Values(groups), func(a, b *shown) int {
		return cmp.Or(cmp.Compare(a.hosts[0], b.hosts[0]), cmp.Compare(a.file, b.file))
	})
}

// withSingleNames returns the sorted hosts for which this node needs certificates, including any subdomains
// of a wildcard host that have their own certificates. A wildcard host is returned in partly instead of hosts
// if only some of its subdomains have certificates.
func (h *Hosts) withSingleNames(v *state.View) (hosts, partly []string) {
	for _, host := range h.userHosts(v, false) {
		single := singleNames(v, h.Users, host)
		hosts = append(hosts, single...)
		if len(single) == 0 || covers(h.Users, host) {
			hosts = append(hosts, host)
		} else {
			partly = append(partly, host)
		}
	}
	slices.Sort(hosts)
	return slices.Compact(hosts), partly
}

func singleNames(v *state.View, from certificates, host string) []string {
	domain, wildcard := strings.CutPrefix(host, "*.")
	if !wildcard {
		return nil
	}
	names := slices.Clone(from.Names())
	if s := v.Config.Settings; s != nil && s.ACME != nil {
		names = append(names, s.ACME.Hosts...)
	}
	return slices.DeleteFunc(names, func(name string) bool {
		label, parent, _ := strings.Cut(name, ".")
		return parent != domain || label == "*" ||
			!v.Config.HasRoute(name, func(r *resource.Route) bool { return slices.Contains(r.Hosts, host) })
	})
}

// anyLabel replaces the asterisk of a wildcard host to form a concrete name.
const anyLabel = "health-check"

// behindProxy reports whether trusted proxies are configured, in which case users may see a load balancer's
// certificates instead of the nodes' certificates.
func behindProxy(v *state.View) bool {
	return v.Config.Settings != nil && len(v.Config.Settings.TrustedProxies) > 0
}

// problem returns the reason why browsers reject the certificate for its hosts, or soon will. It returns ""
// if there is no problem.
func (s *shown) problem(now time.Time) (text string, expires bool) {
	if s.certificate == nil {
		return "there is no certificate for " + health.Some(s.hosts), false
	}

	leaf := s.certificate.Leaf
	if !s.covers {
		names := slices.Clone(leaf.DNSNames)
		for _, ip := range leaf.IPAddresses {
			names = append(names, ip.String())
		}
		return fmt.Sprintf("no certificate covers %s: browsers get %s, which is for %s", health.Some(s.hosts),
			cmp.Or(s.file, "another"), cmp.Or(health.Some(names), "no host, because it has no subjectAltName")), false
	}

	// Certificates may be short-lived. The mesh and the ACME clients that write certificate files renew them
	// with at least a third of their lifetime left. IapmeshHostCertificateExpires uses the same fraction.
	notice := min(certificateNotice, leaf.NotAfter.Sub(leaf.NotBefore)/6)
	switch left := leaf.NotAfter.Sub(now); {
	case left < 0:
		return s.name() + " expired at " + phrase.Time(leaf.NotAfter), false
	case left < notice:
		return s.name() + " expires at " + phrase.Time(leaf.NotAfter), true
	}
	return "", false
}

// Files returns the files in tls.certificates whose expiry is reported by Failing.
func (h *Hosts) Files(v *state.View) (files []string) {
	for _, s := range h.shown(v) {
		if s.covers && s.file != "" {
			files = append(files, s.file)
		}
	}
	return files
}

// Failing returns the hosts without a valid certificate and the certificates that expire soon, for the node's
// report. Expired files and secrets are omitted, because the report lists them separately.
func (h *Hosts) Failing(v *state.View, now time.Time) (out []*iapmeshv1.FailingCertificate) {
	for _, s := range h.shown(v) {
		text, expires := s.problem(now)
		if text == "" || !s.covers && behindProxy(v) || s.covers && s.file != "" && !expires {
			continue
		}
		out = append(out, &iapmeshv1.FailingCertificate{Host: s.hosts[0], Error: health.Clip(text),
			Expires: expires, Hosts: s.hosts})
	}
	return out
}

// Invalid returns the hosts whose certificate files or secrets have expired or are not valid yet, and the
// problems of those certificates. The text is empty if there are no such hosts.
func (h *Hosts) Invalid(v *state.View, now time.Time) (_ *iapmeshv1.FailingCertificate, text string) {
	out := &iapmeshv1.FailingCertificate{}
	var problems []string
	for _, s := range h.shown(v) {
		if c := s.certificate; s.covers && s.file != "" &&
			(now.After(c.Leaf.NotAfter) || now.Before(c.Leaf.NotBefore)) {
			pair := keypair.Pair{Certificate: *c}
			problems = append(problems, s.file+": "+pair.Problem(now))
			out.Hosts = append(out.Hosts, s.hosts...)
		}
	}

	slices.Sort(problems) // the proxy and the console may serve the same file
	return out, health.Some(slices.Compact(problems))
}
