package main

import (
	"os"
	"path/filepath"

	"github.com/iapmesh/iapmesh/node/nodetest"
)

func signInOutages() []outage {
	return []outage{
		{name: "the certificate lacks a host", route: "echo",
			causes: []string{"certificate_missing no certificate covers echo.localhost"},
			setUp: func(s *scene) breakdown {
				certify := func(more ...string) { s.mesh.CertifyHosts(append(more, nodetest.FinanceHost)...) }
				return breakdown{getsIn(s.home), func() { certify(nodetest.SignInHost) },
					func() { certify(nodetest.SignInHost, nodetest.EchoHost) }}
			}},
		{name: "the certificate has expired", route: "echo",
			causes: []string{"certificate_file browsers may refuse a certificate of node eu-west-1"},
			setUp: func(s *scene) breakdown {
				return breakdown{getsIn(s.home), s.mesh.ExpireCertificate, func() {
					s.mesh.CertifyHosts(nodetest.SignInHost, nodetest.EchoHost, nodetest.FinanceHost)
				}}
			}},
		{name: "the identity provider is down", route: "echo",
			causes: []string{"identity_provider identity provider dev does not answer the leader"},
			setUp: func(s *scene) breakdown {
				s.home.RestartWithProbes()
				return breakdown{getsIn(s.home), func() { s.mesh.ProviderDown(true) },
					func() { s.mesh.ProviderDown(false) }}
			}},
		{name: "the client secret is wrong", route: "echo", failures: 3,
			causes: []string{"sign_in with the client secret that is stored as dev-client"},
			setUp: func(s *scene) breakdown {
				return breakdown{getsIn(s.home), func() { s.setSecret("dev-client", "not the right one") },
					func() { s.setSecret("dev-client", nodetest.ClientSecret) }}
			}},
	}
}

func (s *scene) setSecret(name, value string) {
	s.t.Helper()
	file := filepath.Join(s.t.TempDir(), "secret")
	if err := os.WriteFile(file, []byte(value), 0o600); err != nil {
		s.t.Fatal(err)
	}
	s.eventually(nil, "secret", "set", name, "--file", file, "--wait")
}
