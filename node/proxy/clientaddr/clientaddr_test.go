package clientaddr_test

import (
	"crypto/ed25519"
	"net/netip"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/proxy/clientaddr"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/testkit/must"
)

func keyOf(seed string) ed25519.PrivateKey {
	return ed25519.NewKeyFromSeed([]byte(strings.Repeat(seed, ed25519.SeedSize)))
}

// nodes returns a keyring with an active, a private and a revoked node, which all have the key "a".
func nodes() *keyring.Snapshot {
	public := keyOf("a").Public().(ed25519.PublicKey)
	return keyring.NewSnapshot(revision.Revision{}, keyring.Contents{Nodes: map[string]*keyring.Node{
		"px":      {ID: "px", State: keyring.NodeActive, PublicKey: public},
		"private": {ID: "private", State: keyring.NodeActive, PublicKey: public, Private: true},
		"revoked": {ID: "revoked", State: keyring.NodeRevoked, PublicKey: public},
	}})
}

func TestVerifyAcceptsOnlyFreshTokensOfTrustedNodes(t *testing.T) {
	t.Parallel()
	now := time.Now()
	if !clientaddr.Verify(clientaddr.Token("px", keyOf("a"), now), nodes(), now) {
		t.Error("Verify rejected a valid token")
	}

	for name, token := range map[string]string{
		"empty":        "",
		"another key":  clientaddr.Token("px", keyOf("b"), now),
		"old":          clientaddr.Token("px", keyOf("a"), now.Add(-2*keyring.Skew)),
		"future":       clientaddr.Token("px", keyOf("a"), now.Add(2*keyring.Skew)),
		"unknown node": clientaddr.Token("other", keyOf("a"), now),
		"private node": clientaddr.Token("private", keyOf("a"), now),
		"revoked node": clientaddr.Token("revoked", keyOf("a"), now),
	} {
		if clientaddr.Verify(token, nodes(), now) {
			t.Errorf("%s: Verify accepted the token, want it rejected", name)
		}
	}
}

func FuzzVerify(f *testing.F) {
	now, known := time.Unix(1_800_000_000, 0), nodes()
	f.Add(clientaddr.Token("px", keyOf("b"), now))
	f.Add("px.-9223372036854775808.")
	f.Fuzz(func(t *testing.T, token string) {
		if clientaddr.Verify(token, known, now) {
			t.Errorf("Verify accepted token %q, which is not signed with the node's key", token)
		}
	})
}

func TestForwardersListsOnlyFrequentUntrustedPrivateAddresses(t *testing.T) {
	t.Parallel()
	var seen clientaddr.Forwarders
	now, balancer := time.Now(), netip.MustParseAddr("10.1.0.9")
	seen.Note(netip.MustParseAddr("10.1.0.7"), now) // a client that sends the header only once
	for range 20 {
		seen.Note(balancer, now)
		seen.Note(netip.MustParseAddr("203.0.113.1"), now)
	}

	if got := seen.List(nil, now); !slices.Equal(got, []netip.Addr{balancer}) {
		t.Errorf("forwarders = %v, want only %v", got, balancer)
	}
	if got := seen.List([]netip.Prefix{netip.MustParsePrefix("10.1.0.0/24")}, now); len(got) > 0 {
		t.Errorf("forwarders after trusting the load balancer = %v, want none", got)
	}
	if got := seen.List(nil, now.Add(time.Hour)); len(got) > 0 {
		t.Errorf("forwarders an hour later = %v, want none", got)
	}
}

//nolint:paralleltest // AllocsPerRun refuses parallel tests
func TestNoteDoesNotAllocate(t *testing.T) {
	var seen clientaddr.Forwarders
	now, balancer := time.Now(), netip.MustParseAddr("10.1.0.9")
	if n := testing.AllocsPerRun(100, func() { seen.Note(balancer, now) }); n > 0 {
		t.Errorf("Note made %v allocations, want 0", n)
	}
}

func TestWarnsWhenForwarderHidesClientsFromIPRule(t *testing.T) {
	t.Parallel()
	forwarders := []netip.Addr{netip.MustParseAddr("10.1.0.9")}
	for rules, want := range map[string]int{
		"allow: [{anyone: true, ips: [10.1.0.0/16]}]":                       1,
		"allow: [{anyone: true}], deny: [{anyone: true, ips: [192.0.2.7]}]": 1,
		"allow: [{anyone: true}]":                                           0,
	} {
		route := "{kind: Route, name: wiki, hosts: [wiki.example.com], answer: {status: 204}, " + rules + "}"
		config := must.Get(resource.Compile(must.Get(resource.Parse("mesh.yaml", []byte(route))), []string{"eu"}))

		if got := clientaddr.RuleWarnings(config, forwarders); len(got) != want {
			t.Errorf("route with %s: warnings = %v, want %d", rules, got, want)
		}
	}
}
