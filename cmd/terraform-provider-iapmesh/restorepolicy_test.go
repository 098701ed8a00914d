package main

import (
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/testkit/must"
)

func storedOf(text string, owners map[string]string) *stored {
	s := &stored{docs: must.Get(resource.Parse("test", []byte(text))),
		hashes: map[string][]byte{}, owners: owners}
	for _, doc := range s.docs {
		s.hashes[doc.Ref().String()] = doc.Hash[:]
	}
	return s
}

func TestRestoredForbidPolicyDropsReferencesToDeletedResources(t *testing.T) {
	t.Parallel()
	const (
		all    = "(principal, action, resource) "
		target = `when { resource in [Zone::"z"] } `
		gone   = `context.time.active.contains("gone")`
	)
	before := storedOf("{kind: Schedule, name: gone, time_zone: UTC}\n---\n{kind: Service, name: gone}\n---\n"+
		"{kind: Service, name: old}\n---\n{kind: Zone, name: old}\n---\n{kind: Zone, name: z}",
		map[string]string{"Service/gone": "1", "Service/old": "2"})
	now := storedOf("{kind: Service, name: new}\n---\n{kind: Zone, name: z}",
		map[string]string{"Service/new": "2"})

	for name, tc := range map[string]struct{ forbid, want string }{
		"nothing is gone": {all + "when { context.a }", all + "when { context.a }"},
		"when and":        {all + "when { context.a && " + gone + " }", all + target + "when { context.a }"},
		"when or":         {all + "when { context.a || " + gone + " }", all + target},
		"unless and":      {all + "unless { context.a && " + gone + " }", all + target},
		"unless or":       {all + "unless { " + gone + " || context.a }", all + target + "unless { context.a }"},
		"not or":          {all + "when { !(context.a || " + gone + ") }", all + target + "when { !context.a }"},
		"not and":         {all + "when { !(context.a && " + gone + ") }", all + target},
		"if":              {all + "when { if " + gone + " then context.a else context.b }", all + target},
		"both sides remain": {all + "when { context.a && " + gone + " || context.b }",
			all + target + "when { context.a || context.b }"},
		"renamed scope":     {`(principal, action, resource in Zone::"old")`, all + target},
		"renamed principal": {`(principal == Service::"old", action, resource)`, all + target},
		"deleted principal": {`(principal == Service::"gone", action, resource)`, ""},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			policy := must.Get(policyOf("p", "permit "+all+"; forbid "+tc.forbid+";"))
			r := restoration{policy: policy, targets: []resource.Ref{{Kind: "Zone", Name: "z"}},
				before: protection{stored: before}, now: protection{stored: now}}

			want := ""
			if tc.want != "" {
				want = cedarOf(statementsOf(must.Get(policyOf("p", "forbid "+tc.want+";")))[0])
			}
			if got := strings.TrimSpace(cedarSource(must.Get(r.rewritten()))); got != want {
				t.Errorf("rewritten Cedar:\n%s\nwant:\n%s", got, want)
			}
		})
	}
}
