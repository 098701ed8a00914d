package main

import (
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/testkit/nodetest"
	"github.com/iapmesh/iapmesh/testkit/tier"
)

// The identity provider in these tests has a fixed ID for each user, so dev/earlier stands for an ID that
// ana had in the past.

func TestBlockAppliesToOtherAccountsWithSameEmail(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	const ana, bob = "ana@example.com", "bob@example.com"
	mesh := nodetest.StartWithConsole(t, "eu-west")
	eu, line := mesh.In("eu-west"), newCommandLine(t, mesh)
	saved, colleague := mesh.Save("before"), eu.SignIn(bob)
	line.eventually([]string{bob + " can access"}, "access", bob)

	line.expectOutput(2, "require --block", "", "revoke", "user", "dev/1", "--all-providers")
	line.expectOutput(1, "its email address is not", "", "revoke", "user", "dev/1", "--block", "--all-providers")
	line.expectOutput(0, "at all providers. Other known accounts with this address are exempt: "+
		colleague.Subject, "", "revoke", "user", "dev/mallory", "--block", "--email", bob, "--wait")
	eu.Serves(colleague, http.StatusOK)

	line.expectOutput(0, "ana@example.com at all providers", "", "revoke", "user", "other/earlier", "--block", "--email", ana,
		"--force", "--wait")
	line.expectOutput(1, "an earlier block also covers its email address", "", "revoke", "user", "other/earlier",
		"--block", "--account-only", "--force")
	line.expectOutput(0, "the block on other/earlier also applies", "", "get", "revocations")
	line.expectOutput(0, "has blocked", "", "access", ana, "--group", "dev/engineering")
	if got := eu.TrySignIn(ana).Header.Get("X-Iapmesh-Response"); got != "blocked" {
		t.Errorf("sign-in with another ID and the blocked address: response = %q, want \"blocked\"", got)
	}
	page, err := mesh.Browser().SignIn(t.Context(), eu.Console("/keys"), ana, mesh.Password(ana))
	if err != nil || page.StatusCode != http.StatusForbidden {
		t.Errorf("console sign-in with the blocked address = %v, %v; want status 403", page, err)
	}

	mesh.Eventually("the audit log has the blocked address, which a restore needs", func() bool {
		for _, d := range mesh.AuditLog(time.Time{}) {
			if strings.Contains(string(d.Addresses), ana) {
				return true
			}
		}
		return false
	})

	mesh.Restore(saved)
	mesh.Confirm()
	mesh.Eventually("the block is in force after the restore",
		func() bool { return eu.TrySignIn(ana).Header.Get("X-Iapmesh-Response") == "blocked" })

	line.expectOutput(0, "blocked user", "", "revoke", "user", colleague.Subject, "--block", "--account-only", "--force")
	for _, r := range mesh.Revocations() {
		if r.Revocation.Value == colleague.Subject && len(r.Revocation.Addresses) > 0 {
			t.Errorf("--account-only blocked the addresses %v, want none", r.Revocation.Addresses)
		}
	}
}

func TestSignedBlockEndsSessionsAndStreamsOfEmail(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	const ana = "ana@example.com"
	mesh := nodetest.Start(t, "eu-west")
	edge := mesh.AddNodeWith("edge", nodetest.NodeOptions{Region: "ap-south"})
	session, line := edge.SignIn(ana), newCommandLine(t, mesh)
	line.eventually([]string{ana + " can access"}, "access", ana)
	stream := edge.Events(session)

	mesh.Cut(edge.Name)
	line.expectOutput(4, "ana@example.com at all", "", "revoke", "user", "dev/earlier", "--block", "--email", ana,
		"--address", edge.API())
	edge.Serves(session, http.StatusUnauthorized)
	mesh.Eventually("the user's event stream has ended", func() bool {
		select {
		case <-stream:
			return true
		default:
			return false
		}
	})

	mesh.Heal(edge.Name)
	line.eventually([]string{"with this address are exempt: " + session.Subject}, "get", "revocations")
	mesh.Eventually("the proxy no longer holds the denial",
		func() bool { return strings.Contains(edge.Metrics(), "iapmesh_denials_held 0") })
}
