package console_test

import (
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"
	"google.golang.org/protobuf/types/known/emptypb"

	"github.com/iapmesh/iapmesh/client"
	"github.com/iapmesh/iapmesh/cluster/profile"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/fault"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/adminlogin"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
	"github.com/iapmesh/iapmesh/testkit/tier"
)

// Bob signs in as a viewer who also edits a zone, is demoted to an editor, and signs in again.
func TestEditorIsLimitedToPermittedRPCsAndNoPages(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	const roles = "command_line: true, owners: [dev/engineering]"
	mesh := nodetest.StartWithConsole(t, "eu-west")
	mesh.UseKey("more", iapmeshv1.Role_ROLE_PROXY, iapmeshv1.Role_ROLE_AGGREGATOR)
	home, proxy, aggregator := mesh.In("eu-west"), mesh.AddNode("edge", "proxy"), mesh.AddNode("logs", "aggregator")
	proxy.AwaitReport()
	aggregator.AwaitReport()
	mesh.SetConsoleRoles(roles + ", viewers: [dev/finance]")
	mesh.Apply(`{kind: Zone, name: shop, editors: {groups: [dev/finance], hosts: ["*.shop.localhost"]}}`)

	login := func() *profile.Profile { return must.Get(adminlogin.New(mesh, home).Person(t.Context(), bob)) }
	demoted, browser := login(), signIn(t, mesh, home, bob)
	cookie := browser.token()
	mesh.SetConsoleRoles(roles)
	editor := login()
	mesh.SetConsoleRoles(roles + ", operators: [dev/support]") // waits until all nodes know the session

	for _, pattern := range allPatterns() {
		method, path, _ := strings.Cut(pattern, " ")
		page := browser.read(browser.withSession(cookie).send(t.Context(), method, path+"?q=x", nil, "Sec-Fetch-Dest", "document"))
		if page.StatusCode != http.StatusForbidden {
			t.Errorf("%s as an editor: status = %s, want 403: %s", pattern, page.Status, page.text)
		}
	}

	for _, p := range []*profile.Profile{demoted, editor} {
		nodes := must.Get(p.Dial())
		nodes.Patience = nodetest.Patience
		defer nodes.Close()

		for _, at := range []*nodetest.Region{home, aggregator} {
			want := "Apply DeleteResource GetConfigChange GetResources ListAdmins ListConfigChanges WatchRollout"
			if got := strings.Join(admittedRPCs(t, nodes, at), " "); got != want {
				t.Errorf("RPCs that %s admits for an editor = %s, want %s", at.Name, got, want)
			}
		}

		// Proxies do not store administrator sessions, so they refuse the connection.
		err := callerOf(t, nodes, proxy)(iapmeshv1.AdminService_ListAdmins_FullMethodName, new(emptypb.Empty))
		if err == nil {
			t.Error("a proxy answered an editor's ListAdmins call, want an error")
		}

		listed := must.Get(profile.Unary(t.Context(), nodes, iapmeshv1.AdminServiceClient.ListAdmins, nil))
		if len(listed.Admins) > 0 || len(listed.Sessions) != 1 || listed.Sessions[0].Id != p.Session.ID {
			t.Errorf("ListAdmins as an editor = %v, want only the editor's own session", listed)
		}
	}
	recorded(t, mesh, bob, "recording.denied")

	public := must.Get(client.DialJSON(must.Get(json.Marshal(editor))))
	defer public.Close()
	rollout, err := iapmeshv1.NewClusterServiceClient(public.Conn()).WatchRollout(t.Context(), &iapmeshv1.WatchRolloutRequest{})
	must.Do(t, err)
	must.Get(rollout.Recv())

	for _, p := range []*profile.Profile{demoted, editor} {
		_, err := iapmeshv1.NewRevocationServiceClient(public.Conn()).Revoke(t.Context(),
			&iapmeshv1.RevokeRequest{Target: iapmeshv1.RevokeTarget_REVOKE_TARGET_SESSION, Value: p.Session.ID})
		if own := p == editor; own != (err == nil) {
			t.Errorf("Revoke of a session (the caller's own: %v) returned error %v, want success only for the caller's own",
				own, err)
		}
	}
}

// admittedRPCs calls every RPC, also as a dry run if it has one, and returns those that pass authorization.
func admittedRPCs(t *testing.T, nodes *profile.Client, at *nodetest.Region) (admitted []string) {
	call := callerOf(t, nodes, at)
	try := func(rpc protoreflect.MethodDescriptor, req proto.Message) {
		err := call(fmt.Sprintf("/%s/%s", rpc.Parent().FullName(), rpc.Name()), req)
		if text := fmt.Sprint(err); fault.CodeOf(err) != diag.ErrorRoleRequired &&
			!strings.Contains(text, "unknown service") && !strings.Contains(text, "requires a stored profile") {
			t.Logf("%s at %s: %v", rpc.FullName(), at.Name, err)
			admitted = append(admitted, string(rpc.Name()))
		}
	}

	// This includes gRPC's health and reflection services.
	for _, file := range slices.Collect(protoregistry.GlobalFiles.RangeFiles) {
		for i := range file.Services().Len() {
			methods := file.Services().Get(i).Methods()
			for j := range methods.Len() {
				rpc := methods.Get(j)
				try(rpc, new(emptypb.Empty))

				if field := rpc.Input().Fields().ByName("dry_run"); field != nil {
					req := must.Get(protoregistry.GlobalTypes.FindMessageByName(rpc.Input().FullName())).New()
					req.Set(field, protoreflect.ValueOfBool(true))
					try(rpc, req.Interface())
				}
			}
		}
	}

	slices.Sort(admitted)
	return slices.Compact(admitted)
}

// callerOf returns a function that makes a unary or streaming call, and discards the first response.
func callerOf(t *testing.T, nodes *profile.Client, at *nodetest.Region) func(string, proto.Message) error {
	id := at.NodeID()
	return func(method string, req proto.Message) error {
		ctx, cancel := context.WithTimeout(t.Context(), nodetest.Patience)
		defer cancel()

		return nodes.CallNode(ctx, id, at.API(),
			func(ctx context.Context, conn grpc.ClientConnInterface, _ ...grpc.CallOption) error {
				stream, err := conn.NewStream(ctx, &grpc.StreamDesc{ServerStreams: true}, method)
				if err != nil {
					return err
				}

				_ = stream.SendMsg(req) // RecvMsg returns the status
				return stream.RecvMsg(new(emptypb.Empty))
			})
	}
}
