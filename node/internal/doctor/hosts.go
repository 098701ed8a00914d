// Package doctor checks the way of a user: DNS, ports, certificates, identity providers, rules, upstreams and
// aggregators.
// A control node asks the nodes (Mesh), and each node checks what it sees itself (Node).
//
// Invariants. No request names an address: only those of the configuration are contacted, and no redirect
// leads elsewhere. A result is OK only if an answer has proved it. Runs have a limit in time and in rate.
//
// It leaves the warnings, the quorum and the versions to the command line, which has them from the status.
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

	"github.com/iapmesh/iapmesh/internal/health"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// certificateNotice is how long before its end a certificate gives a warning.
const certificateNotice = 14 * 24 * time.Hour

// certificates are those of one listener; proxy.Certificates is one.
type certificates interface {
	// Shown returns the certificate that a client gets for a name, and its file, if it has one.
	Shown(name string) (c *tls.Certificate, file string)
	Names() []string // of the files' certificates
}

// Hosts knows which hosts a node serves, and with which certificates.
type Hosts struct {
	NodeID  string
	Users   certificates // nil: the node does not listen for users
	Console certificates // nil: it has no console
	Proxy   certificates // like Users, but also set for a proxy that only dials out
}

// ofUsers lists the hosts that users open at this node, sorted. Those that an ingress serves are left out
// unless all is set.
func (h *Hosts) ofUsers(v *state.View, all bool) (hosts []string) {
	if h.Users == nil || v.Keyring.IsPrivate(h.NodeID) {
		return nil
	}
	if s := v.Config.Settings; s != nil {
		hosts = append([]string{s.SignInHost}, s.SignInReturnHosts...)
	}
	for _, r := range v.Config.Routes {
		if v.Selects(v.Keyring.Nodes[h.NodeID], r) && (all || !ofIngress(r)) {
			hosts = append(hosts, r.Hosts...)
		}
	}
	slices.Sort(hosts)
	return slices.Compact(hosts)
}

func ofIngress(r *resource.Route) bool { return len(r.Upstreams) == 0 && !r.AnswersItself() }

// ofConsole lists the hosts of this node's console. Each control node may have a name of its own, so if it
// has a certificate for some hosts, the others may be those of other nodes.
func (h *Hosts) ofConsole(v *state.View) (own, others []string) {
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

// exampleOf is a name of a host, which may be a wildcard.
func exampleOf(host string) string { return strings.Replace(host, "*", anyLabel, 1) }

func covers(from certificates, host string) bool {
	c, _ := from.Shown(exampleOf(host))
	return c != nil && c.Leaf.VerifyHostname(exampleOf(host)) == nil
}

// namesIn has the DNS names of certificates. VerifyHostname reads all of them for each host, which takes
// seconds for a certificate that names thousands.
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

// shown is a certificate with the hosts for which a node shows it.
type shown struct {
	certificate *tls.Certificate // nil: there is none
	file        string           // empty: the mesh has obtained it
	covers      bool
	hosts       []string
}

func (s *shown) name() string {
	if s.file == "" {
		return "the certificate for " + health.Some(s.hosts) + " (ACME)"
	}
	return "the certificate for " + health.Some(s.hosts) + " (" + s.file + ")"
}

// shown groups the hosts by their certificates, in the order of their first hosts.
func (h *Hosts) shown(v *state.View) []*shown {
	type key struct {
		certificate *tls.Certificate
		covers      bool
	}
	groups := map[key]*shown{}
	named := namesIn{}
	add := func(from certificates, hosts []string) {
		for _, host := range hosts {
			c, file := from.Shown(exampleOf(host))
			k := key{c, c != nil && named.covers(c, exampleOf(host))}
			if groups[k] == nil {
				groups[k] = &shown{certificate: c, file: file, covers: k.covers}
			}
			groups[k].hosts = append(groups[k].hosts, host)
		}
	}
	users, _ := h.withSingleNames(v)
	console, _ := h.ofConsole(v)
	add(h.Users, users)
	add(h.Console, console)
	return slices.SortedFunc(maps.Values(groups), func(a, b *shown) int {
		return cmp.Compare(a.hosts[0], b.hosts[0])
	})
}

// withSingleNames lists the hosts for which this node needs certificates, sorted. To a wildcard it adds the
// names below it that have certificates of their own. If only those have one, the wildcard is in partly.
func (h *Hosts) withSingleNames(v *state.View) (hosts, partly []string) {
	for _, host := range h.ofUsers(v, false) {
		single := singleNames(v, h.Users, host)
		if hosts = append(hosts, single...); len(single) == 0 || covers(h.Users, host) {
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

// anyLabel stands for the star of a wildcard host.
const anyLabel = "health-check"

// behindProxy reports whether users may get the certificates of a load balancer instead of the nodes'.
func behindProxy(v *state.View) bool {
	return v.Config.Settings != nil && len(v.Config.Settings.TrustedProxies) > 0
}

// problem says why browsers refuse the certificate for its hosts, or soon will; empty if neither.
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
	notice := certificateNotice
	if s.file == "" { // it may be short-lived, and is renewed when a third is left
		notice = min(notice, leaf.NotAfter.Sub(leaf.NotBefore)/6)
	}
	switch left := leaf.NotAfter.Sub(now); {
	case left < 0:
		return s.name() + " expired at " + phrase.Time(leaf.NotAfter), false
	case left < notice:
		return s.name() + " expires at " + phrase.Time(leaf.NotAfter), true
	}
	return "", false
}

// Files lists the files of tls.certificates whose expiry Failing reports.
func (h *Hosts) Files(v *state.View) (files []string) {
	for _, s := range h.shown(v) {
		if s.covers && s.file != "" {
			files = append(files, s.file)
		}
	}
	return files
}

// Failing lists for the node's report which hosts have no valid certificate, and which certificates expire
// soon. Files that have expired are left out: the report names them by itself.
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

// Invalid returns the hosts whose certificate files have expired or are not valid yet.
func (h *Hosts) Invalid(v *state.View, now time.Time) *iapmeshv1.FailingCertificate {
	out := &iapmeshv1.FailingCertificate{}
	for _, s := range h.shown(v) {
		if c := s.certificate; s.covers && s.file != "" &&
			(now.After(c.Leaf.NotAfter) || now.Before(c.Leaf.NotBefore)) {
			out.Hosts = append(out.Hosts, s.hosts...)
		}
	}
	return out
}
