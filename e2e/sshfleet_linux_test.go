package e2e_test

import (
	"regexp"
	"strings"
	"syscall"

	"github.com/iapmesh/iapmesh/e2e/internal/harness"
)

// showsHostCertificate gives sshd a host certificate for the given names, signed by the CA in host_ca.
func (s *sshStory) showsHostCertificate(names string) {
	s.t.Helper()
	s.does("ssh-keygen -q -s host_ca -h -I build -n " + names + " host.pub; echo HostCertificate $PWD/host-cert.pub >>sshd_config")
	if err := s.server.Signal(syscall.SIGHUP); err != nil {
		s.t.Fatal(err)
	}
	harness.Eventually(s.t, harness.ReadyWithin, "sshd listens again", func() error {
		_, since, _ := strings.Cut(s.sshd.String(), "SIGHUP")
		return harness.Contains(since, "Server listening")
	})
}

// usesAFleet applies the guide's routes for many servers. All names resolve to the same sshd, whose host
// certificate covers only web-1.
func (s *sshStory) usesAFleet() {
	s.t.Helper()
	subject := s.User("ana").Subject
	ca := s.does(`ssh-keygen -q -t ed25519 -N '' -f host_ca; cat host_ca.pub
		for name in ana bob ` + subject + `; do echo "$name:*:4242:4242::$PWD/home:/bin/sh" >>passwd; done`)
	s.showsHostCertificate("web-1.lab.localhost")

	applies := func(route, key string) {
		route = regexp.MustCompile(`ssh-ed25519 [^"]+`).ReplaceAllLiteralString(route, key)
		s.applies(strings.NewReplacer("okta/eng", "dev/engineering", "okta", "dev", "eu-west", "us-east",
			"ssh.example.com", "ssh.localhost", "lab.internal:22", "lab.localhost:"+s.port,
			"10.0.0.11:22", "127.0.0.1:"+s.port, "10.0.0.12:22", "127.0.0.2:"+s.port).Replace(route))
	}

	applies(s.guide("Many servers in one route", 0), s.hostKey)
	s.does("iapmesh ssh-config '*.ssh.localhost:" + s.port + "' >>config")
	const web = "@web-1.ssh.localhost 'echo $USER'"
	harness.Eventually(s.t, harness.DoneWithin, "the certificate names the new hosts", func() error {
		return s.script("ssh deploy" + web).Run()
	})
	harness.Says(&s.CommandLine, false, "server=web-1", "query", "audit", "--kind", "decision", "--route", "prod", "-o", "wide")
	s.fails("ssh deploy@web-9.ssh.localhost true", "There is no such server")
	s.fails("ssh deploy@db-1.ssh.localhost true", "You do not have access")

	_, personal, _ := strings.Cut(s.guide("Personal accounts", 0), "identity_providers:")
	derived, _, _ := strings.Cut(s.guide("Many servers in one route", 2), "ssh: {")
	derived = strings.NewReplacer("name: lab", "name: prod", "lab.example", "ssh.example").Replace(derived) +
		"identity_providers:" + personal
	applies(derived, s.hostKey)
	s.fails("ssh ana"+web, "no valid host certificate for this name")
	applies(derived, ca)
	s.prints("ssh ana"+web, "ana")
	s.fails("ssh bob"+web, "You may not use this account")
	s.fails("ssh ana@web-2.ssh.localhost true", "no valid host certificate for this name")

	applies(strings.Replace(derived, "domain: example.com", "claim: sub", 1), ca)
	s.fails("ssh ana"+web, "You may not use this account")
	s.Person("ana").SignsInCommandLine(s.In("eu-west"), sshHost, s.env)
	s.prints("ssh "+subject+web, subject)
}
