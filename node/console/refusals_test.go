package console_test

import (
	"context"
	"net/http"
	"slices"
	"strings"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/types/known/emptypb"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/cluster/callsource"
	"github.com/iapmesh/iapmesh/cluster/rpctable"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/adminlogin"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
	"github.com/iapmesh/iapmesh/testkit/scenario"
	"github.com/iapmesh/iapmesh/testkit/tier"
)

// Browsers and the CLI connect from clientIP. Nodes that must not be mistaken for them connect from nodeIP.
const clientIP, nodeIP = "127.0.0.1", "127.0.0.2"

func TestEveryDeniedRPCWritesOneAuditRecord(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	const roles = "command_line: true, viewers: [dev/finance]"
	mesh := nodetest.StartWithConsole(t, "eu-west")
	mesh.UseKey("more", iapmeshv1.Role_ROLE_CONTROL, iapmeshv1.Role_ROLE_AGGREGATOR)
	home, follower := mesh.In("eu-west"), mesh.AddNode("follower", "control")
	mesh.SetConsoleRoles(roles)
	viewer := must.Get(adminlogin.New(mesh, home).Person(t.Context(), bob))
	mesh.SetConsoleRoles(roles + ", owners: [dev/engineering]") // waits until all nodes know the session
	nodes := must.Get(viewer.Dial())
	defer nodes.Close()

	// Refused doctor calls are part of normal use, and recordings have their own audit action, so both are
	// skipped. The last call marks the end of the records to compare.
	const last = iapmeshv1.KeyService_IssueKey_FullMethodName
	skipped := []string{last, iapmeshv1.DoctorService_Diagnose_FullMethodName,
		iapmeshv1.RecordingService_ReadRecording_FullMethodName}
	var methods []string
	for method, row := range rpctable.All() {
		refused := row.Role != "" && (row.Role != keyring.Viewer || row.StoredProfile)
		if refused && !slices.Contains(skipped, method) {
			methods = append(methods, method)
		}
	}
	methods = append(methods, last)

	for _, at := range []*nodetest.Region{home, follower} {
		id, call := at.NodeID(), callerOf(t, nodes, at)
		var want, got []string
		for _, method := range methods {
			if err := fault.FromStatus(call(method, new(emptypb.Empty))); !fault.Is(err, fault.Denied) {
				t.Fatalf("%s at %s as a viewer: got error %v, want Denied", method, at.Name, err)
			}
			want = append(want, strings.TrimPrefix(method, "/iapmesh.v1."))
		}

		isLast := func(r audit.Record) bool { return r.Node == id && r.Detail["call"] == want[len(want)-1] }
		for _, r := range scenario.RefusalsUntil(t, mesh, bob, isLast) {
			if r.Node != id {
				continue
			}
			got = append(got, r.Detail["call"])
			if r.Kind != audit.KindAdmin || r.Detail["action"] != "call.denied" || r.SourceIP != clientIP ||
				r.Actor.SessionID != viewer.Session.ID || r.Reason == "" {
				t.Errorf("refusal record = %+v, want an admin record with action call.denied, the client's address, the viewer's session and a reason",
					r)
			}
		}

		slices.Sort(got)
		slices.Sort(want)
		if !slices.Equal(got, want) {
			t.Errorf("refused calls recorded by %s = %q, want %q", at.Name, got, want)
		}
	}
}

func TestConsoleAuditsDeniedRequestsAndChangesWithClientIP(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	mesh := nodetest.StartWithConsole(t, "eu-west")
	home := mesh.In("eu-west")
	home.Stop()
	home.DialFrom(nodeIP)
	home.Start()
	home.AwaitReady()
	mesh.IssueKey("spare", nil)
	owner, viewer := signIn(t, mesh, home, ana), signIn(t, mesh, home, bob)

	// A viewer opens every page, and previews a change.
	names := strings.NewReplacer("{node}", home.NodeID(), "{key}", "spare")
	for _, pattern := range allPatterns() {
		if path, ok := strings.CutPrefix(pattern, "GET "); ok && !strings.Contains(path, "}/recording") {
			viewer.get(names.Replace(path))
		}
	}
	viewer.posts("/access/change", "file", openBilling)

	if page := viewer.posts("/keys/spare", "do", "suspend"); page.StatusCode != http.StatusForbidden {
		t.Fatalf("suspending a key as a viewer: status = %s, want 403", page.Status)
	}
	got := scenario.RefusalsUntil(t, mesh, bob, scenario.IsCall("KeyService/SuspendKey"))
	if len(got) != 1 || got[0].SourceIP != clientIP || got[0].Detail["target"] == "" {
		t.Errorf("want one refusal from the browser's address, got %+v", got)
	}

	owner.changes("/keys/spare", "do", "suspend")
	if r := recorded(t, mesh, ana, "key.suspend"); r.SourceIP != clientIP {
		t.Errorf("the change has the source %q, want the browser's address", r.SourceIP)
	}

	// A request with the cookie of a blocked user is recorded, too.
	mesh.Block(got[0].Actor.Subject)
	viewer.posts("/keys/spare", "do", "resume")
	got = scenario.RefusalsUntil(t, mesh, bob, scenario.IsCall("console"))
	if len(got) != 2 || got[1].Cause() != diag.CauseBlocked || got[1].Path != "/keys/spare" {
		t.Errorf("want one more refusal of a blocked user, got %+v", got)
	}

	// An administrator cannot override the recorded source address.
	must.Do(t, mesh.Try(func(ctx context.Context, conn grpc.ClientConnInterface, o ...grpc.CallOption) error {
		_, err := iapmeshv1.NewConfigServiceClient(conn).SetSecret(
			metadata.AppendToOutgoingContext(ctx, callsource.Header, "192.0.2.1"),
			&iapmeshv1.SetSecretRequest{Name: "claimed", Value: []byte("x")}, o...)
		return err
	}))
	mesh.Eventually("the change is recorded with its real source", func() bool {
		changes := mesh.Records(&iapmeshv1.QueryRequest{User: "admin/root", SourceAddress: clientIP})
		return slices.ContainsFunc(changes, func(r *iapmeshv1.QueryResponse) bool {
			return strings.Contains(string(r.Record), `"claimed"`)
		})
	})
}
