package main

import (
	"context"
	"net/http"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"

	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
	"github.com/iapmesh/iapmesh/testkit/tier"
)

func TestRevokeUserByEmailEndsTheirSession(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	mesh := nodetest.Start(t, "eu-west")
	session := mesh.In("eu-west").SignIn("ana@example.com")
	line := newCommandLine(t, mesh)

	line.eventually([]string{"revoked user " + session.Subject, "in force on 1 node"}, "revoke", "user",
		"ana@example.com", "--wait")
	mesh.In("eu-west").EventuallyRefuses(session)
	line.eventually([]string{"deleted the revocation of user " + session.Subject}, "delete", "revocation",
		"ana@example.com")
}

func TestRevokeByEmailEndsSessionOfConsoleOnlyAdmin(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	const ana = "ana@example.com"
	mesh := nodetest.StartWithConsole(t, "eu-west")
	browser, console := mesh.Browser(), mesh.In("eu-west").Console("/keys")
	mesh.Eventually("ana has signed in to the console", func() bool {
		page, err := browser.SignIn(t.Context(), console, ana, mesh.Password(ana))
		return err == nil && page.StatusCode == http.StatusOK
	})

	newCommandLine(t, mesh).eventually([]string{"revoked user dev/"}, "revoke", "user", ana, "--wait")
	if page, err := browser.Get(t.Context(), console); err != nil || page.Request.URL.String() == console {
		t.Errorf("console request after the revocation: error %v; want a redirect to the sign-in page", err)
	}
}

func TestRevokedSessionsStayEndedAfterRevocationIsDeleted(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	const ana = "ana@example.com"
	mesh := nodetest.StartWithConsole(t, "eu-west")
	eu, line := mesh.In("eu-west"), newCommandLine(t, mesh)
	session, laptop, console := eu.SignIn(ana), mesh.Browser(), eu.Console("/keys")
	signIn := func() {
		mesh.Eventually("ana has signed in to the console", func() bool {
			page, err := laptop.SignIn(t.Context(), console, ana, mesh.Password(ana))
			return err == nil && page.Request.URL.String() == console && page.StatusCode == http.StatusOK
		})
	}
	checkLockedOut := func() {
		t.Helper()
		eu.EventuallyRefuses(session)
		if page, err := laptop.Get(t.Context(), console); err != nil || page.Request.URL.String() == console {
			t.Fatalf("reload of the console: error %v; want a redirect to the sign-in page", err)
		}
	}

	signIn()
	line.eventually([]string{"must reauthenticate"}, "revoke", "user", ana, "--wait")
	checkLockedOut()

	signIn()
	line.eventually([]string{"blocked user"}, "revoke", "user", ana, "--block", "--wait")
	line.eventually([]string{"stays blocked"}, "revoke", "user", ana, "--wait")
	line.eventually([]string{"from before stay ended"}, "delete", "revocation", ana, "--wait")
	checkLockedOut()

	eu.EventuallyServes(eu.SignIn(ana))
}

func TestRevokeUserByEmailWorksWithoutLeader(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	mesh := nodetest.Start(t, "eu-west", "us-east", "ap-south")
	mesh.AwaitVoters()
	session, line := mesh.In("eu-west").SignIn("ana@example.com"), newCommandLine(t, mesh)
	mesh.Eventually("the leader knows of ana's sign-in", func() bool { return len(mesh.SignedIn()) > 0 })

	for _, region := range mesh.Regions() {
		mesh.Cut(region.Name)
	}

	says := func(want string, args ...string) func() bool {
		return func() bool {
			var out, errs strings.Builder
			run(t.Context(), append(args, "--profile", line.profile, "--timeout", "2s"), strings.NewReader(""), &out,
				&errs)
			return strings.Contains(out.String()+errs.String(), want)
		}
	}

	mesh.Eventually("a read says that it may be stale", says("may be stale", "get", "revocations"))
	mesh.Eventually("the revocation is signed",
		says(session.Subject+" is refused now", "revoke", "user", "ana@example.com", "--block"))
	mesh.Eventually("the revocation lists the user's address",
		says("applies to the address ana@example.com", "get", "revocations"))
	mesh.In("eu-west").EventuallyRefuses(session)
}

func TestRevokeKeyByNameWorksWithoutLeader(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	mesh := nodetest.Start(t, "eu-west", "us-east", "ap-south")
	mesh.AwaitVoters()
	ids := []string{mesh.IssueKey("edge", nil).ID, mesh.RotateKeyWithGrace("edge", time.Hour).ID()}
	line := newCommandLine(t, mesh)
	mesh.AwaitRollout(&iapmeshv1.Rollout{Revision: mesh.Status().Revision})

	for _, region := range mesh.Regions() {
		mesh.Cut(region.Name)
	}
	output := func(args ...string) string {
		var out, errs strings.Builder
		run(t.Context(), append(args, "--profile", line.profile, "--timeout", "2s"), strings.NewReader(""), &out, &errs)
		return out.String() + errs.String()
	}

	mesh.Eventually("the mesh has no leader",
		func() bool { return strings.Contains(output("get", "revocations"), "may be stale") })
	mesh.Eventually("the revocations are signed", func() bool {
		return strings.Contains(output("revoke", "key", "edge", "--cascade", "keep"), "is refused now")
	})

	for _, region := range mesh.Regions() {
		mesh.Heal(region.Name)
	}
	for _, id := range ids {
		mesh.Eventually("the leader commits the revocation of "+id, func() bool {
			return mesh.Key(id).Key.Cascade == iapmeshv1.Cascade_CASCADE_KEEP
		})
	}
}

func TestRevokeSessionCompletesShortIDAndWarnsAboutUnknownID(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	mesh := nodetest.Start(t, "eu-west")
	eu, line := mesh.In("eu-west"), newCommandLine(t, mesh)
	ana := eu.SignIn("ana@example.com")
	line.eventually([]string{ana.User}, "get", "sessions")

	var id string
	must.Do(t, mesh.Try(func(ctx context.Context, conn grpc.ClientConnInterface, o ...grpc.CallOption) error {
		resp, err := iapmeshv1.NewSessionServiceClient(conn).ListSessions(ctx, &iapmeshv1.ListSessionsRequest{}, o...)
		for _, s := range resp.GetSessions() {
			id = s.SessionId
		}
		return err
	}))

	line.expectOutput(0, "does not list this ID", "", "revoke", "session", id[:4], "--wait")
	eu.Serves(ana, http.StatusOK)

	line.expectOutput(0, "revoked session "+id, "", "revoke", "session", strings.ToLower(id[:8]), "--wait")
	eu.EventuallyRefuses(ana)
}
