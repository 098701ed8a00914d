package main

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"

	"github.com/iapmesh/iapmesh/testkit/nodetest"
)

func signInOutages() []outage {
	return []outage{
		{name: "the certificate lacks a host", route: "echo",
			causes: []string{"certificate_missing no certificate covers echo.localhost"},
			setUp: func(s *meshFixture) injectedFault {
				certify := func(more ...string) { s.mesh.CertifyHosts(append(more, nodetest.FinanceHost)...) }
				return injectedFault{canSignInAt(s.home), func() { certify(nodetest.SignInHost) },
					func() { certify(nodetest.SignInHost, nodetest.EchoHost) }}
			}},
		{name: "the certificate has expired", route: "echo",
			causes: []string{"certificate_file browsers may reject a certificate on node eu-west-1"},
			setUp: func(s *meshFixture) injectedFault {
				return injectedFault{canSignInAt(s.home), s.mesh.ExpireCertificate, func() {
					s.mesh.CertifyHosts(nodetest.SignInHost, nodetest.EchoHost, nodetest.FinanceHost)
				}}
			}},
		{name: "the identity provider is down", route: "echo",
			causes: []string{"identity_provider identity provider dev is not responding to the leader"},
			setUp: func(s *meshFixture) injectedFault {
				s.home.RestartWithProbes()
				return injectedFault{canSignInAt(s.home), func() { s.mesh.ProviderDown(true) },
					func() { s.mesh.ProviderDown(false) }}
			}},
		{name: "the client secret is wrong", route: "echo", failures: 3,
			causes: []string{"sign_in with the client secret stored as dev-client"},
			setUp: func(s *meshFixture) injectedFault {
				return injectedFault{canSignInAt(s.home), func() { s.setSecret("dev-client", "not the right one") },
					func() { s.setSecret("dev-client", nodetest.ClientSecret) }}
			}},
		{name: "doctor finds a wrong client secret", route: "echo", byDoctor: true,
			causes: []string{"sign_in with the client secret stored as dev-client"},
			setUp: func(s *meshFixture) injectedFault {
				return injectedFault{canSignInAt(s.home), func() { s.setSecret("dev-client", "not the right one") },
					func() { s.setSecret("dev-client", nodetest.ClientSecret) }}
			}},
		{name: "doctor finds that the redirect address is refused", route: "echo", byDoctor: true,
			causes: []string{"sign_in the provider rejects the redirect URI https://new.localhost"},
			setUp: func(s *meshFixture) injectedFault {
				s.mesh.CertifyHosts(nodetest.SignInHost, nodetest.EchoHost, nodetest.FinanceHost, "new.localhost")
				return s.misconfigured(canSignInAt(s.home), "sign_in_host: "+nodetest.SignInHost,
					"sign_in_host: new.localhost")
			}},
		{name: "the metadata of a SAML provider cannot be read", route: "echo",
			causes: []string{"identity_provider check saml.metadata_url"},
			setUp: func(s *meshFixture) injectedFault {
				s.home.RestartWithProbes()
				_, spec, _ := strings.Cut(s.mesh.Configuration(), "kind: IdentityProvider\n")
				spec, _, _ = strings.Cut(spec, "\n---\n")
				return s.misconfigured(canSignInAt(s.home), spec, fmt.Sprintf("name: dev\nsaml: {metadata_url: %q, ca: %q}",
					s.mesh.ProviderIssuer()+"/no-metadata", s.mesh.CertPEM()))
			}},
	}
}

func (s *meshFixture) setSecret(name, value string, flags ...string) {
	s.t.Helper()
	file := filepath.Join(s.t.TempDir(), "secret")
	if err := os.WriteFile(file, []byte(value), 0o600); err != nil {
		s.t.Fatal(err)
	}
	s.eventually(nil, append([]string{"set", "secret", name, "--file", file, "--wait"}, flags...)...)
}
