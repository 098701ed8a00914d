package policy_test

import (
	"cmp"
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/policy"
	"github.com/iapmesh/iapmesh/testkit/must"
)

func forwardedBy(peer, chain string) func(*policy.Request) {
	return func(r *policy.Request) {
		r.SourceIP = netip.MustParseAddr(peer)
		r.Forwarding.XForwardedFor = []string{chain}
	}
}

func TestAddressRulesBehindUntrustedProxy(t *testing.T) {
	t.Parallel()
	const (
		everyone = `[{authenticated: true}]`
		office   = `(context.session.ip.isInRange(ip("10.0.0.0/8")) || context.session.ip == ip("198.51.100.7"))`
		banned   = `context.session.ip.isInRange(ip("203.0.113.0/24"))`
		reads    = `context.http.method == "GET"`
		permit   = `@id("x") permit (principal, action in Action::"http", resource) `
		forbid   = `@id("x") forbid (principal, action in Action::"http", resource) `
	)
	requests := map[string]func(*policy.Request){
		"balancer": forwardedBy("10.0.0.1", "10.0.0.2"),
		"office":   forwardedBy("198.51.100.7", "192.168.1.5, unknown"),
		"banned":   forwardedBy("198.51.100.7", "192.168.1.5, 203.0.113.9, 192.168.1.6"),
		"spoofer":  forwardedBy("192.0.2.1", "198.51.100.7"),
	}
	const all, inOffice, notBanned = "balancer office banned spoofer", "office banned", "office spoofer"

	for name, test := range map[string]struct{ allow, deny, cedar, allowed string }{
		"no address rule": {allow: everyone, allowed: all},
		"allow":           {allow: `[{anyone: true, ips: [10.0.0.0/8, 198.51.100.7]}]`, allowed: inOffice},
		"another allow":   {allow: `[{anyone: true, ips: [10.0.0.0/8]}, {authenticated: true}]`, allowed: all},
		"deny":            {allow: everyone, deny: `[{anyone: true, ips: [203.0.113.0/24]}]`, allowed: notBanned},
		"deny of another spelling": {allow: everyone, allowed: notBanned,
			deny: `[{anyone: true, ips: [203.0.113.0/24], paths: [/API/]}]`},
		"deny at another path": {allow: everyone, allowed: all,
			deny: `[{anyone: true, ips: [203.0.113.0/24], paths: [/admin/]}]`},

		"permit when":   {cedar: permit + "when { " + office + " };", allowed: inOffice},
		"permit unless": {cedar: permit + "unless { " + banned + " };", allowed: notBanned},
		"permit either": {cedar: permit + "when { " + office + " || " + reads + " };", allowed: all},
		"permit if": {cedar: permit + "when { if " + banned + " then false else " + reads + " };",
			allowed: notBanned},
		"forbid unless":   {allow: everyone, cedar: forbid + "unless { " + office + " };", allowed: inOffice},
		"forbid when not": {allow: everyone, cedar: forbid + "when { !" + office + " };", allowed: inOffice},
		"forbid others": {allow: everyone, allowed: inOffice,
			cedar: forbid + `when { context.session.ip != ip("198.51.100.7") };`},
		"forbid a list": {allow: everyone, allowed: notBanned,
			cedar: forbid + `when { [ip("203.0.113.9")].contains(context.session.ip) };`},
		"forbid writes": {allow: everyone, allowed: all,
			cedar: forbid + "when { !" + office + " && !(" + reads + ") };"},
	} {
		s := compile(t, wiki(t, cmp.Or(test.allow, "[]"), cmp.Or(test.deny, "[]"), test.cedar))
		for from, change := range requests {
			got := must.Get(s.Explain(anaReads(change)))
			d, want := got.Decision, strings.Contains(test.allowed, from)
			if d.Allow != want || len(d.Errors) > 0 {
				t.Errorf("%s, from %s: decision = %+v, want Allow = %t", name, from, d, want)
			}

			blamed := !want && from == "balancer"
			if d.UnknownAddress != blamed || strings.Contains(d.Reason, "trusted_proxies") != blamed {
				t.Errorf("%s, from %s: decision = %+v, want trusted_proxies named: %t", name, from, d, blamed)
			}

			applies := func(forbid bool) bool {
				return slices.ContainsFunc(got.Checks,
					func(c policy.Check) bool { return c.Applies && c.Policy.Forbid == forbid })
			}
			if explained := applies(false) && !applies(true); explained != want && !d.Spelling {
				t.Errorf("%s, from %s: checks = %+v, want them to agree with the decision", name, from, got.Checks)
			}
		}
	}
}

func TestUnknownAddressIsBlamedOnlyIfItMatters(t *testing.T) {
	t.Parallel()
	s := compile(t, wiki(t, `[{groups: [okta/other], ips: [10.0.0.0/8]}]`, "[]", ""))

	if d := s.Decide(anaReads(forwardedBy("10.0.0.1", ""))); d.Allow || d.UnknownAddress {
		t.Errorf("decision for a user outside the group = %+v, want a denial that does not blame the address", d)
	}
}

func TestDenyAppliesIfGroupsAndAddressAreUnknown(t *testing.T) {
	t.Parallel()
	s := compile(t, wiki(t, `[{authenticated: true}]`, `[{groups: [okta/other], ips: [203.0.113.0/24]}]`, ""))
	r := anaReads(forwardedBy("fd00::1", "192.0.2.1"))

	if d := s.Decide(r); !d.Allow {
		t.Errorf("decision for a user outside the group = %+v, want an allow", d)
	}

	unknownGroups(r)
	if d := s.Decide(r); d.Allow {
		t.Errorf("decision for a user with unknown groups = %+v, want a denial", d)
	}
}

func TestPaddingCannotHideForwardedAddress(t *testing.T) {
	t.Parallel()
	s := compile(t, wiki(t, `[{authenticated: true}]`, `[{anyone: true, ips: [203.0.113.0/24]}]`, ""))

	chain := "203.0.113.9"
	for i := range 100 {
		chain = fmt.Sprintf("192.0.2.%d, %s", i, chain)
		if d := s.Decide(anaReads(forwardedBy("198.51.100.7", chain))); d.Allow {
			t.Fatalf("decision after %d other addresses = %+v, want a denial", i+1, d)
		}
	}
}
