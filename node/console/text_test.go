package console_test

import (
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/iapmesh/iapmesh/node/console/internal/configedit"
	"github.com/iapmesh/iapmesh/node/console/internal/policyview"
	"github.com/iapmesh/iapmesh/node/console/internal/ui"
	"github.com/iapmesh/iapmesh/node/console/internal/web/webtest"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/policy"
)

func TestDurationsInSentencesAreHumanized(t *testing.T) {
	t.Parallel()
	for text, want := range map[string]string{
		"in the last 15m0s.":      "in the last 15 minutes.",
		"(1h0m0s), then 1h30m0s":  "(1 hour), then 1 hour 30 minutes",
		"/a/1m0s at 1m0s.example": "/a/1m0s at 1m0s.example",
		"mfa 15m0.001s before":    "mfa just over 15 minutes before",
		"99999999999h0m0s":        "99999999999h0m0s",
	} {
		if got := webtest.NewRequest("/", nil, nil).Humanize(text); got != want {
			t.Errorf("Humanize(%q) = %q, want %q", text, got, want)
		}
	}

	if got := ui.Sentence("max 1h0m5s: must be 10m0s to 1h0m0s"); got != "Max 1h5s: must be 10m to 1h." {
		t.Errorf("Sentence = %q, want \"Max 1h5s: must be 10m to 1h.\"", got)
	}
}

func TestCompactDurationsDoNotChangeResourceHash(t *testing.T) {
	t.Parallel()
	docs, err := resource.Parse("f", []byte(`{kind: Route, name: r, hosts: [a.example.com], timeout: 90m,
  upstreams: [{url: "http://a"}], tags: {timeout: 2h0m0s}, allow: [{authenticated: true, mfa: 60m}]}`))
	if err != nil {
		t.Fatal(err)
	}

	got := configedit.Readable("Route", docs[0].JSON)
	for _, want := range []string{`"timeout":"1h30m"`, `"mfa":"1h"`, `{"timeout":"2h0m0s"}`} {
		if !strings.Contains(string(got), want) {
			t.Errorf("Readable = %s, want it to contain %s", got, want)
		}
	}

	if again, err := resource.Parse("f", got); err != nil || again[0].Hash != docs[0].Hash {
		t.Errorf("parsing the readable form %s gave error %v or a different hash, want the same resource", got, err)
	}
}

func TestRulesAreListedWithTheirConditions(t *testing.T) {
	t.Parallel()
	terms := []policy.Term{
		{Who: "in group dev/temps", Forbid: true},
		{Who: "in group dev/eng", When: []string{"at path /admin", "with a second factor in the last 15m0s"}},
	}
	want := []ui.RuleSummary{
		{Who: "In group dev/eng", Conditions: []string{"At path /admin", "With a second factor in the last 15 minutes"}},
		{Who: "In group dev/temps", Deny: true},
	}
	if diff := cmp.Diff(want, policyview.RulesCell(terms).Rules); diff != "" {
		t.Error(diff)
	}

	if got := policyview.RulesCell(terms[:1]).Rules[0].Who; got != "Nobody" {
		t.Errorf("first row for a route without an allow rule = %q, want \"Nobody\"", got)
	}
	if got := policyview.RulesCell(make([]policy.Term, 8)).Small; got != "and 2 more rules" {
		t.Errorf("note below a list of 8 rules = %q, want \"and 2 more rules\"", got)
	}
}
