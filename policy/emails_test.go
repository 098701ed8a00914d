package policy_test

import (
	"fmt"
	"runtime"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/policy"
)

func staff(n int) []string {
	out := make([]string, n)
	for i := range out {
		out[i] = fmt.Sprintf("First.Last%d@example.com", i)
	}
	return out
}

func ofItems(allow, deny []policy.Item) policy.Source {
	return policy.Source{Routes: []policy.Route{{Name: "wiki", Allow: allow, Deny: deny}}}
}

func TestRuleWith10000EmailsMatchesExactlyTheListedAddresses(t *testing.T) {
	t.Parallel()
	list := []policy.Item{{Emails: staff(10_000), Paths: []string{"/api/"}}}
	allows := compile(t, ofItems(list, nil))
	denies := compile(t, ofItems([]policy.Item{{Authenticated: true}}, list))

	for address, listed := range map[string]bool{"first.last0@example.com": true, "FIRST.last5000@example.com": true,
		"first.last9999@example.com": true, "first.last10000@example.com": false} {
		for _, at := range []string{"/api/x", "/API/x"} { // the rule's second form, for other path spellings, must have the list too
			r := anaReads(email(address), path(at))
			if denies.Decide(r).Allow == listed || at == "/api/x" && allows.Decide(r).Allow != listed {
				t.Errorf("%s at %s: allow rule decided %+v, deny rule decided %+v; want both to treat the address as listed: %v",
					address, at, allows.Decide(r), denies.Decide(r), listed)
			}
		}
	}

	if nobody := anaReads(email("")); allows.Decide(nobody).Allow || denies.Decide(nobody).Allow {
		t.Error("a user without an email address was allowed, want a denial under both rules")
	}

	if _, missing := allows.Nearest(anaReads()); !strings.HasSuffix(missing, "last4@example.com or 9995 others") {
		t.Errorf("missing condition = %.200s, want it to end with five addresses \"or 9995 others\"", missing)
	}
	if p, _ := allows.Policy("wiki#0"); !strings.Contains(p.Cedar, `9998@example.com", "first.last9999@example.com"]`) {
		t.Errorf("generated Cedar = %.200s, want the addresses in their original order", p.Cedar)
	}

	_, err := policy.Compile(ofItems([]policy.Item{{Emails: staff(20_001)}}, nil))
	if err == nil || !strings.Contains(err.Error(), "the limit is 20000): split") {
		t.Errorf("Compile with 20,001 addresses: got error %v, want one that names the limit of 20000", err)
	}
}

// This test measures allocated bytes instead of time. It must not run in parallel, because the count covers
// the whole process.
func TestDenialDoesNotCopyEmailList(t *testing.T) {
	s, r := compile(t, ofItems([]policy.Item{{Emails: staff(10_000)}}, nil)), anaReads()

	var before, after runtime.MemStats
	runtime.ReadMemStats(&before)
	s.Decide(r)
	s.Nearest(r)
	s.Access(r, func(*policy.Request) bool { return true })
	runtime.ReadMemStats(&after)

	if used := after.TotalAlloc - before.TotalAlloc; used > 80_000 {
		t.Errorf("a denial allocated %d bytes, want at most 80000 (less than a pointer per address)", used)
	}
}

func TestUsersOnSameEmailListHaveEqualSameAccessKey(t *testing.T) {
	t.Parallel()
	s := compile(t, ofItems([]policy.Item{{Emails: staff(3)}}, []policy.Item{{Emails: staff(1)}}))
	key := func(verified, unverified string) string {
		who := anaReads(email(verified)).Principal
		who.Subject, who.UnverifiedEmail = "okta/"+verified+unverified, unverified
		return s.SameAccess("wiki", &who)
	}

	all := staff(4)
	if key(all[1], "") != key(all[2], "") {
		t.Error("two users on the same list have different SameAccess keys, want equal keys")
	}

	seen := map[string]bool{}
	for _, k := range []string{key(all[0], ""), key(all[1], ""), key(all[3], ""), key("", ""), key("a@b@c", ""),
		key("", all[0]), key("", all[1])} {
		if seen[k] {
			t.Errorf("case %d has the same SameAccess key as an earlier case, want a distinct key", len(seen))
		}
		seen[k] = true
	}
}

// BenchmarkDecideByAddresses allows a user who is in a list of addresses. The time should not depend on the
// list's length.
func BenchmarkDecideByAddresses(b *testing.B) {
	for _, n := range []int{10, 10_000} {
		s := compile(b, ofItems([]policy.Item{{Emails: staff(n)}}, nil))
		for name, r := range map[string]*policy.Request{"allowed": anaReads(email(staff(n)[n-1])), "refused": anaReads()} {
			b.Run(fmt.Sprint(n, "/", name), func(b *testing.B) {
				began := cpuTime(b)
				for b.Loop() {
					if !s.Decide(r).Allow {
						s.Nearest(r)
					}
				}
				b.ReportMetric(float64(cpuTime(b)-began)/float64(b.N), "cpu-ns/op")
			})
		}
	}
}
