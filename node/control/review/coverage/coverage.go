// Package coverage predicts, on a control node, which hosts a proxy would serve without a TLS certificate. It
// compares names, and leaves the choice among certificates to the proxies.
package coverage

import (
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/internal/keypair"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
	"github.com/iapmesh/iapmesh/node/state/storedcert"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// maxReported limits the total length of the names in a node's report, in bytes.
const maxReported = 8 << 10

// Report returns the names of a proxy's certificate files, truncated to fit into its report.
func Report(names []string) *iapmeshv1.CertificateFiles {
	size := 0
	for i, name := range names {
		if size += len(name) + 2; size > maxReported { // two bytes encode the tag and the length
			return &iapmeshv1.CertificateFiles{Names: slices.Clone(names[:i]), Incomplete: true}
		}
	}
	return &iapmeshv1.CertificateFiles{Names: names}
}

// Names is a set of lowercase host names, wildcards such as "*.example.com", and IP addresses.
type Names map[string]bool

// Add adds names to the set.
func (n Names) Add(names ...string) {
	for _, name := range names {
		n[strings.ToLower(name)] = true
	}
}

// Covers reports whether a certificate with these names is valid for host, which may be a wildcard.
func (n Names) Covers(host string) bool {
	_, domain, _ := strings.Cut(host, ".")
	return n[host] || n["*."+domain]
}

// Host is a host name for which a proxy terminates TLS.
type Host struct {
	Name     string
	Resource resource.Ref // Settings, or the first route that has the host
}

// Hosts returns the hosts that users access at a proxy with the given route selector. It omits routes for
// forward authentication, whose users connect to an ingress instead.
func Hosts(c *resource.Configuration, selector string) (hosts []Host) {
	seen := map[string]bool{"": true}
	add := func(ref resource.Ref, names ...string) {
		for _, name := range names {
			if !seen[name] {
				seen[name] = true
				hosts = append(hosts, Host{Name: name, Resource: ref})
			}
		}
	}

	if s := c.Settings; s != nil {
		add(s.Ref(), s.SignInHost)
		add(s.Ref(), s.SignInReturnHosts...)
	}
	for _, r := range c.Routes {
		if r.Selected(selector) && (len(r.Upstreams) > 0 || r.AnswersItself()) {
			add(r.Ref(), r.Hosts...)
		}
	}
	return hosts
}

// ACMEHosts returns the names for which the mesh obtains certificates, or nil if ACME is off.
func ACMEHosts(c *resource.Configuration, wildcards bool) []string {
	if c.Settings == nil || c.Settings.ACME == nil {
		return nil
	}
	return c.ACMEHosts(wildcards)
}

// Stored reads the names of stored certificates, and decrypts each secret only once. It is not safe for
// concurrent use.
type Stored struct {
	Keyring *keyring.Snapshot
	Secrets storedcert.Opener

	ignore func(storedcert.Copy, *keypair.Pair) bool // optional; selects certificates that cover nothing
	names  map[storedcert.Copy][]string
}

// Names returns the names of the certificates in Settings.certificates that a proxy with the given region and
// route selector receives.
func (s *Stored) Names(c *resource.Configuration, region, selector string) (names []string) {
	view := &state.View{Keyring: s.Keyring, Config: c}
	for _, stored := range storedcert.ServedBy(view, &keyring.Node{Region: region, RouteSelector: selector}) {
		names = append(names, s.read(stored)...)
	}
	return names
}

func (s *Stored) read(stored storedcert.Copy) []string {
	if names, ok := s.names[stored]; ok {
		return names
	}

	// A secret that is unusable here is unusable on the proxies too, so it covers nothing.
	var names []string
	pair, err := stored.Open(s.Keyring, s.Secrets)
	if err == nil && (s.ignore == nil || !s.ignore(stored, &pair)) {
		names = pair.Names()
	}

	if s.names == nil {
		s.names = map[storedcert.Copy][]string{}
	}
	s.names[stored] = names
	return names
}

// awaited reports whether the settings name a certificate whose secret is not set for any region yet.
func (s *Stored) awaited(settings *resource.Settings) bool {
	set := map[string]bool{}
	for _, stored := range storedcert.All(s.Keyring, settings) {
		set[stored.Name] = true
	}
	return slices.ContainsFunc(storedcert.Named(settings), func(name string) bool { return !set[name] })
}
