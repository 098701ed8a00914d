package main

import (
	"strings"

	"github.com/iapmesh/iapmesh/testkit/nodetest"
)

func groupOutages() []outage {
	return []outage{
		{name: "the provider sends no claim with groups", route: "billing", failures: 1,
			causes: []string{`no_groups identity provider dev had no groups in the claim "teams"`},
			setUp: func(s *meshFixture) injectedFault {
				right := s.mesh.Configuration()
				wrong := strings.Replace(right, "oidc:\n", "oidc:\n  groups_claim: teams\n", 1)
				return injectedFault{
					served: func() bool { return s.home.Admits("bob@example.com", nodetest.FinanceHost, "/whoami") },
					breaks: func() {
						s.mesh.Apply(wrong)
						s.mesh.Eventually("that another user signs in", canSignInAt(s.home))
					},
					repairs: func() { s.mesh.Apply(right) },
				}
			}},
	}
}

func ruleOutages() []outage {
	const providers, missing = "identity_providers: [dev]\n", "the route has no identity_providers"
	return []outage{
		{name: "a route for users has no identity provider", route: "echo", once: missing,
			causes: []string{"route nobody can sign in to route echo"},
			setUp:  func(s *meshFixture) injectedFault { return s.misconfigured(canSignInAt(s.home), providers, "") }},
		{name: "a route without an identity provider admits only Services", route: "echo", once: missing,
			causes: []string{"rule admits every Service and no user"},
			setUp: func(s *meshFixture) injectedFault {
				s.mesh.Apply(s.mesh.Configuration() + "---\n{kind: Service, name: ci}")
				return s.misconfigured(canSignInAt(s.home), providers, "")
			}},
		{name: "the only group of a route is misspelt", route: "billing", once: "dev/financing",
			causes: []string{`rule group "dev/financing": no known user has it: did you mean "dev/finance"?`},
			setUp: func(s *meshFixture) injectedFault {
				served := func() bool { return s.home.Admits("bob@example.com", nodetest.FinanceHost, "/whoami") }
				return s.misconfigured(served, "dev/finance", "dev/financing")
			}},
	}
}

// misconfigured returns a fault that replaces the first occurrence of right in the mesh's configuration
// with wrong.
func (s *meshFixture) misconfigured(served func() bool, right, wrong string) injectedFault {
	config := s.mesh.Configuration()
	return injectedFault{served, func() { s.mesh.Apply(strings.Replace(config, right, wrong, 1)) },
		func() { s.mesh.Apply(config) }}
}
