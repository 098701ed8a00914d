package integration_test

import (
	"context"
	"net/http"
	"net/http/httptest"
	"path"
	"slices"
	"testing"
	"time"

	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/cluster/profile"
	"github.com/iapmesh/iapmesh/dev/app"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
)

// membersYAML defines the temporary group root, a route /admin that only its members can access, and a
// route /sse that passes the group on to the application.
func membersYAML(application string) string {
	return `
{kind: TemporaryGroup, name: root, requesters: [dev/engineering], approvers: [dev/finance], max: 2h}
---
{kind: Route, name: admin, hosts: [echo.localhost], path: /admin, identity_providers: [dev],
 answer: {status: 200, text: welcome}, allow: [{groups: [temporary/root]}]}
---
{kind: Route, name: events, hosts: [echo.localhost], path: /sse, identity_providers: [dev],
 upstreams: [{url: "` + application + `"}], allow: [{groups: [temporary/root]}, {authenticated: true}]}`
}

// requestAndApprove has Ana request the group root and Bob approve the request. It returns the request's
// ID.
func requestAndApprove(ana, bob portalUser, duration string) string {
	ana.t.Helper()
	form := ana.at.URL(nodetest.SignInHost, "/.iapmesh/access/root")
	request := ana.posts(form, "reason=full+disk&duration="+duration).expect(http.StatusOK).Request.URL
	bob.posts(request.String(), "answer=approve").expect(http.StatusOK)
	return path.Base(request.Path)
}

func awaitAdmin(mesh *nodetest.Mesh, s *nodetest.Session, at *nodetest.Region, status int) {
	mesh.Eventually("/admin answers "+http.StatusText(status)+" at "+at.Name, func() bool {
		return s.Poll(at, nodetest.EchoHost, "/admin") == status
	})
}

func TestTemporaryMembershipExpiresOnTimeInCutOffRegion(t *testing.T) {
	t.Parallel()
	application := httptest.NewServer(app.NewEcho(app.Config{}))
	t.Cleanup(application.Close)
	mesh := nodetest.StartWithConsole(t, "eu-west")
	edge := mesh.AddNode("edge", "proxy")
	mesh.Apply(membersYAML(application.URL))
	ana, bob := newPortalUser(t, mesh, "ana@example.com"), newPortalUser(t, mesh, "bob@example.com")
	edgeSession := edge.SignIn("ana@example.com")
	awaitAdmin(mesh, edgeSession, edge, http.StatusForbidden)

	// An owner ends the first membership in the console.
	id := requestAndApprove(ana, bob, "1h")
	awaitAdmin(mesh, edgeSession, edge, http.StatusOK)
	stream, end := edge.Stream(edgeSession), ana.at.Console("/access/requests/"+id+"/end")
	ana.signInToConsole("ana@example.com")
	ana.opens(ana.at.Console("/access/requests")).expect(http.StatusOK, "temporary/root", "full disk", "approved by bob@example.com", id)
	ana.opens(ana.at.Console("/access/user?q=ana@example.com")).expect(http.StatusOK, "temporary/root")
	ana.posts(end, "do=end-membership&reason=done&value="+id, "Origin", ana.at.Console("")).expect(http.StatusOK)
	<-stream
	awaitAdmin(mesh, edgeSession, edge, http.StatusForbidden)

	id = requestAndApprove(ana, bob, "5m")
	awaitAdmin(mesh, edgeSession, edge, http.StatusOK)
	stream = edge.Stream(edgeSession)

	mesh.Eventually("an audit record of a decision names the access request", func() bool {
		return slices.ContainsFunc(mesh.Records(&iapmeshv1.QueryRequest{Route: "events"}), func(r *iapmeshv1.QueryResponse) bool {
			record, _ := audit.Decode(r.Record)
			return record.Detail["access_requests"] == id
		})
	})

	mesh.Cut("edge")
	mesh.Drift(5 * time.Minute)
	edge.Sweep()
	<-stream
	awaitAdmin(mesh, edgeSession, edge, http.StatusForbidden)
}

// The commit that withdraws a membership is lost. No other node has seen it and no revocation is lost with
// it, so only the audit log knows of the withdrawal.
func TestWithdrawnMembershipStaysWithdrawnAfterCommitIsLost(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west", "us-east", "ap-south")
	archive, away := mesh.In("eu-west"), mesh.In("ap-south")
	mesh.Apply(membersYAML("http://127.0.0.1:1"))
	ana := archive.SignIn("ana@example.com")
	id := requestAndApprove(newPortalUser(t, mesh, "ana@example.com"), newPortalUser(t, mesh, "bob@example.com"), "1h")
	awaitAdmin(mesh, ana, away, http.StatusOK)

	key := mesh.IssueKey("spare", nil)
	commit := func(denials int, f profile.Func) {
		mesh.Eventually("the audit log has the change", func() bool {
			_ = mesh.Try(f) // fails while there is no leader, and may fail if it is repeated
			return len(mesh.AuditLog(time.Now().Add(-time.Hour))) == denials
		})
	}
	suspend := func(ctx context.Context, c grpc.ClientConnInterface, o ...grpc.CallOption) error {
		_, err := iapmeshv1.NewKeyServiceClient(c).SuspendKey(ctx, &iapmeshv1.SuspendKeyRequest{Key: key.ID}, o...)
		return err
	}
	resume := func(ctx context.Context, c grpc.ClientConnInterface, o ...grpc.CallOption) error {
		_, err := iapmeshv1.NewKeyServiceClient(c).ResumeKey(ctx, &iapmeshv1.ResumeKeyRequest{Key: key.ID}, o...)
		return err
	}

	loseCommits(t, mesh.In("us-east"), archive, away, func() {
		mesh.Eventually("there is a leader again", func() bool {
			_ = mesh.Try(suspend) // the call may be committed even if it returns an error
			return mesh.Try(resume) == nil
		})
		// Delete the membership. The key suspension further down is a later denial: once that is signed and
		// stored in the audit log, so is the withdrawal. The suspension is then undone, so that no denial is
		// lost.
		mesh.Eventually("the membership is deleted", func() bool {
			return mesh.Try(func(ctx context.Context, c grpc.ClientConnInterface, o ...grpc.CallOption) error {
				_, err := iapmeshv1.NewMembershipServiceClient(c).DeleteMembership(ctx,
					&iapmeshv1.DeleteMembershipRequest{Id: id}, o...)
				return err
			}) == nil
		})

		mesh.Eventually("the audit log has the withdrawal", func() bool {
			return slices.ContainsFunc(mesh.Records(&iapmeshv1.QueryRequest{RequestId: id}), func(r *iapmeshv1.QueryResponse) bool {
				record, _ := audit.Decode(r.Record)
				return record.Detail["action"] == "access.withdraw"
			})
		})
		for _, r := range mesh.Records(&iapmeshv1.QueryRequest{RequestId: id, Kind: string(audit.KindAdmin)}) {
			if record, _ := audit.Decode(r.Record); record.SourceIP != "127.0.0.1" {
				t.Errorf("audit record of a step of the request = %+v, want the source address 127.0.0.1", record)
			}
		}

		commit(1, suspend)
		commit(0, resume)
	})
	awaitAdmin(mesh, ana, away, http.StatusForbidden)
}
