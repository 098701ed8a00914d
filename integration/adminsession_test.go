package integration_test

import (
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"
	"google.golang.org/protobuf/types/known/emptypb"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/cluster/profile"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/rpc"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/adminlogin"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
	"github.com/iapmesh/iapmesh/testkit/scenario"
)

const (
	ssoOwner  = "ana@example.com"
	ssoViewer = "bob@example.com"
	ssoRoles  = "command_line: true, owners: [dev/engineering], viewers: [dev/finance]"
)

// ssoMesh is a mesh whose administrators can sign in to the CLI.
type ssoMesh struct {
	*nodetest.Mesh
	t    *testing.T
	home *nodetest.Region
}

func startSSOMesh(t *testing.T, regions ...string) *ssoMesh {
	t.Helper()
	m := nodetest.StartWithConsole(t, regions...)
	m.SetConsoleRoles(ssoRoles)
	return &ssoMesh{m, t, m.In(regions[0])}
}

func (m *ssoMesh) newLogin() *adminlogin.Login { return adminlogin.New(m.Mesh, m.home) }

func (m *ssoMesh) login(user string) *ssoAdmin {
	m.t.Helper()
	return m.use(m.newLogin().Person(m.t.Context(), user))
}

// use connects with the profile of a login that must have succeeded.
func (m *ssoMesh) use(p *profile.Profile, err error) *ssoAdmin {
	m.t.Helper()
	must.Do(m.t, err)

	client := must.Get(p.Dial())
	client.Patience = nodetest.Patience
	m.t.Cleanup(func() { client.Close() })
	return &ssoAdmin{p, client, m.t}
}

func (m *ssoMesh) storedAdmin() *ssoAdmin { return m.use(m.Profile(), nil) }

// awaitAuditRecord waits for an audit record of the user with the given action and decision, and returns
// it.
func (m *ssoMesh) awaitAuditRecord(user, action, decision string) (found audit.Record) {
	m.t.Helper()
	m.Eventually(action+" is recorded", func() bool {
		records := m.Records(&iapmeshv1.QueryRequest{User: user, Decision: decision})
		return slices.ContainsFunc(records, func(r *iapmeshv1.QueryResponse) bool {
			found = scenario.Decode(m.t, r)
			return found.Detail["action"] == action
		})
	})
	return found
}

type ssoAdmin struct {
	*profile.Profile
	client *profile.Client
	t      *testing.T
}

func (a *ssoAdmin) read() error {
	_, err := profile.Unary(a.t.Context(), a.client, iapmeshv1.ConfigServiceClient.GetResources, nil)
	return err
}

// write makes a change that only an owner may make.
func (a *ssoAdmin) write() error {
	_, err := profile.Unary(a.t.Context(), a.client, iapmeshv1.ConfigServiceClient.SetSecret,
		&iapmeshv1.SetSecretRequest{Name: "written", Value: []byte("x")})
	return err
}

func (a *ssoAdmin) revoke(target iapmeshv1.RevokeTarget, value string, block bool) *iapmeshv1.RevokeResponse {
	a.t.Helper()
	resp, err := profile.Unary(a.t.Context(), a.client, iapmeshv1.RevocationServiceClient.Revoke,
		&iapmeshv1.RevokeRequest{Target: target, Value: value, Block: block})
	must.Do(a.t, err)
	return resp
}

func (a *ssoAdmin) sessions() []*iapmeshv1.AdminSession {
	return must.Get(profile.Unary(a.t.Context(), a.client, iapmeshv1.AdminServiceClient.ListAdmins, nil)).Sessions
}

// watch opens a stream, and returns a function that waits for the error that ends it.
func (a *ssoAdmin) watch() (awaitEnd func() error) {
	a.t.Helper()
	ctx, cancel := context.WithTimeout(a.t.Context(), 3*nodetest.Patience)
	a.t.Cleanup(cancel)

	var stream grpc.ServerStreamingClient[iapmeshv1.WatchStatusResponse]
	must.Do(a.t, a.client.Call(ctx, func(_ context.Context, conn grpc.ClientConnInterface, o ...grpc.CallOption) (err error) {
		stream, err = iapmeshv1.NewClusterServiceClient(conn).WatchStatus(ctx, &iapmeshv1.WatchStatusRequest{}, o...)
		if err == nil {
			_, err = stream.Recv()
		}
		return err
	}))
	return func() error { return rpc.Receive(stream, func(*iapmeshv1.WatchStatusResponse) error { return nil }) }
}

func (a *ssoAdmin) hasEnded(why string) {
	a.t.Helper()
	err := a.read()
	wantErrorWith(a.t, err, why, adminlogin.Command)
	if !fault.Is(err, fault.Unauthenticated) {
		a.t.Errorf("kind of the error from an ended session = %v, want Unauthenticated", fault.KindOf(err))
	}
}

func wantErrorWith(t *testing.T, err error, texts ...string) {
	t.Helper()
	for _, text := range texts {
		if err == nil || !strings.Contains(err.Error(), text) {
			t.Errorf("got %v, want an error with %q", err, text)
		}
	}
}

func errorOfLogin(_ *profile.Profile, err error) error { return err }

func TestAdminSessionUsesCurrentRoleAndIsAuditedUnderUserName(t *testing.T) {
	t.Parallel()
	mesh := startSSOMesh(t, "eu-west")
	owner, viewer := mesh.login(ssoOwner), mesh.login(ssoViewer)

	must.Do(t, owner.write(), viewer.read())
	wantErrorWith(t, viewer.write(), ssoViewer+" has the role viewer")
	wantErrorWith(t, errorOfLogin(mesh.newLogin().Person(t.Context(), "mallory@example.com")), "has no role")
	for _, action := range []string{"admin.login", "secret.set"} {
		if by := mesh.awaitAuditRecord(ssoOwner, action, "").Actor; by.Subject != owner.Name || by.SessionID != owner.Session.ID {
			t.Errorf("actor in the audit record for %s = %+v, want the owner's name and session ID", action, by)
		}
	}

	awaitEnd := viewer.watch()
	mesh.SetConsoleRoles("command_line: true, operators: [dev/engineering]")
	wantErrorWith(t, owner.write(), "has the role operator")
	wantErrorWith(t, awaitEnd(), "is in no group that has a role")
	if listed := owner.sessions(); len(listed) != 1 || listed[0].Role != iapmeshv1.AdminRole_ADMIN_ROLE_OPERATOR {
		t.Errorf("listed sessions = %v, want one with the role operator", listed)
	}

	// A session whose user has lost the role can still sign out, and it stays revoked when the role is
	// restored.
	viewer.revoke(iapmeshv1.RevokeTarget_REVOKE_TARGET_SESSION, viewer.Session.ID, false)
	mesh.SetConsoleRoles(ssoRoles)
	viewer.hasEnded("it was revoked")

	mesh.SetConsoleRoles("owners: [dev/engineering]")
	wantErrorWith(t, owner.read(), "CLI login is not enabled")
	wantErrorWith(t, errorOfLogin(mesh.newLogin().Person(t.Context(), ssoOwner)), "console.command_line")
}

func TestBlockedAdminLosesSessionAndCannotUnblockSelf(t *testing.T) {
	t.Parallel()
	mesh := startSSOMesh(t, "eu-west")
	owner := mesh.login(ssoOwner)
	awaitEnd := owner.watch()

	address := mesh.AddNode("us-east", "control").API()
	follower := iapmeshv1.NewClusterServiceClient(rpc.Conn(func(ctx context.Context, f rpc.Func) error {
		return owner.client.CallNode(ctx, "", address, f)
	}))
	anyNode := &iapmeshv1.GetStatusRequest{AnyNode: true}
	mesh.Eventually("a follower relays the status for the session", func() bool {
		got, err := follower.GetStatus(t.Context(), anyNode)
		return err == nil && !got.Status.WithoutLeader
	})

	resp := mesh.storedAdmin().revoke(iapmeshv1.RevokeTarget_REVOKE_TARGET_USER, owner.Name, true)
	mesh.Eventually("the follower refuses the blocked administrator", func() bool {
		got, err := follower.GetStatus(t.Context(), anyNode)
		if err == nil && !got.Status.WithoutLeader {
			t.Error("the follower relayed the status to a blocked administrator, want the request refused")
		}
		return fault.Is(err, fault.Unauthenticated)
	})
	if len(resp.Addresses) != 1 || resp.Addresses[0].Email != ssoOwner {
		t.Errorf("the block covers %v, want the address of the CLI login", resp.Addresses)
	}

	wantErrorWith(t, awaitEnd(), "the account is blocked")
	_, err := profile.Unary(t.Context(), owner.client, iapmeshv1.RevocationServiceClient.LiftRevocation,
		&iapmeshv1.LiftRevocationRequest{Kind: iapmeshv1.RevocationKind_REVOCATION_KIND_SUBJECT, Value: owner.Name})
	wantErrorWith(t, err, "the account is blocked. Ask another administrator")
	wantErrorWith(t, errorOfLogin(mesh.newLogin().Person(t.Context(), ssoOwner)), "You do not have access")

	mesh.Unblock(owner.Name)
	owner.hasEnded("it was revoked")
}

func (m *ssoMesh) deactivate(at *nodetest.Region, user string) {
	m.t.Helper()
	m.Eventually("the leader accepts the deactivation", func() bool {
		_, created := at.SCIM(http.MethodPost, "Users", fmt.Sprintf(`{"userName": %q}`, user))
		var account struct{ ID string }
		if json.Unmarshal([]byte(created), &account) != nil {
			return false
		}
		status, _ := at.SCIM(http.MethodDelete, "Users/"+account.ID, "")
		return status == http.StatusNoContent
	})
}

// openConsole signs in with a login's browser, and returns a function that reports whether its cookie works.
func (m *ssoMesh) openConsole(l *adminlogin.Login, user string) (works func() bool) {
	m.t.Helper()
	address := l.At.Console("/access")
	must.Get(l.Browser.SignIn(m.t.Context(), address, user, m.Password(user)))

	client := *l.Browser.Client
	client.CheckRedirect = func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse }
	return func() bool {
		resp := must.Get(client.Get(address))
		resp.Body.Close()
		return resp.StatusCode == http.StatusOK
	}
}

// SCIM deactivation must end CLI and console sessions even though neither administrator has ever opened an
// application.
func TestAdminSessionEndsWithSCIMDeactivation(t *testing.T) {
	t.Parallel()
	mesh := startSSOMesh(t, "eu-west")
	owner, consoleWorks := mesh.login(ssoOwner), mesh.openConsole(mesh.newLogin(), ssoViewer)
	scenario.AwaitEmptyOutbox(mesh.Mesh, mesh.home)
	awaitEnd := owner.watch()

	mesh.deactivate(mesh.home, ssoOwner)
	wantErrorWith(t, awaitEnd(), "it was revoked")
	if !consoleWorks() {
		t.Fatal("deactivating the owner also ended the viewer's console session, want it to keep working")
	}

	mesh.deactivate(mesh.home, ssoViewer)
	if consoleWorks() {
		t.Error("the viewer's console session still works after the deactivation, want it ended")
	}
}

func TestAdminSessionBegunInPartitionEndsWithDeactivation(t *testing.T) {
	t.Parallel()
	mesh := startSSOMesh(t, "eu-west", "us-east", "ap-south")
	leader, isolated := mesh.Leader(), mesh.Follower()
	mesh.Cut(isolated.Name)

	consoleWorks := mesh.openConsole(adminlogin.New(mesh.Mesh, isolated), ssoOwner)
	if !consoleWorks() {
		t.Fatal("console sign-in failed on an isolated node, want it to work without a leader")
	}
	wantErrorWith(t, errorOfLogin(adminlogin.New(mesh.Mesh, isolated).Person(t.Context(), ssoViewer)),
		"503", "use a stored profile")

	mesh.deactivate(leader, ssoOwner)
	mesh.Heal(isolated.Name)
	mesh.Eventually("the console session ends", func() bool { return !consoleWorks() })
}

func TestAdminSessionExpiresAndIsPruned(t *testing.T) {
	t.Parallel()
	mesh := startSSOMesh(t, "eu-west")
	owner := mesh.login(ssoOwner)
	slow := *owner.Profile
	slow.Clock = time.Now // a client that does not notice the expiry itself
	unaware := mesh.use(&slow, nil)
	awaitEnd := unaware.watch()

	mesh.Drift(time.Hour)
	wantErrorWith(t, awaitEnd(), "expired")
	unaware.hasEnded("expired")
	owner.hasEnded("expired at")
	_, err := owner.Dial()
	wantErrorWith(t, err, "expired at", adminlogin.Command)

	mesh.Drift(2 * time.Minute)
	mesh.Eventually("the expired session's key is pruned", func() bool {
		return strings.Contains(mesh.use(&slow, nil).read().Error(), "no control node accepts the session")
	})
}

func TestAdminSessionWorksAtAggregatorsButNotAtProxies(t *testing.T) {
	t.Parallel()
	mesh := startSSOMesh(t, "eu-west")
	mesh.UseKey("more", iapmeshv1.Role_ROLE_PROXY, iapmeshv1.Role_ROLE_AGGREGATOR)
	proxy, aggregator := mesh.AddNode("edge", "proxy"), mesh.AddNode("logs", "aggregator")
	owner := mesh.login(ssoOwner)
	mesh.SetConsoleRoles(ssoRoles + ", operators: [dev/support]") // waits until all nodes have caught up

	search := func(at *nodetest.Region) error {
		return owner.client.CallNode(t.Context(), at.NodeID(), at.API(),
			func(ctx context.Context, conn grpc.ClientConnInterface, _ ...grpc.CallOption) error {
				stream, err := iapmeshv1.NewAuditServiceClient(conn).Query(ctx, &iapmeshv1.QueryRequest{Route: "echo"})
				if err != nil {
					return err
				}
				return rpc.Receive(stream, func(*iapmeshv1.QueryResponse) error { return nil })
			})
	}

	must.Do(t, search(aggregator))
	wantErrorWith(t, search(proxy), "bad certificate")

	mesh.Eventually("the audit log attributes the search to the signed-in user", func() bool {
		return len(mesh.Records(&iapmeshv1.QueryRequest{Kind: "search", User: ssoOwner})) > 0
	})

	must.Do(t, owner.client.CallNode(t.Context(), aggregator.NodeID(), aggregator.API(),
		func(ctx context.Context, conn grpc.ClientConnInterface, _ ...grpc.CallOption) error {
			stream := must.Get(iapmeshv1.NewRecordingServiceClient(conn).ReadRecording(ctx,
				&iapmeshv1.ReadRecordingRequest{RequestId: "0123456789abcdef"}))
			return rpc.Receive(stream, func(*iapmeshv1.ReadRecordingResponse) error { return nil })
		}))
	mesh.awaitAuditRecord(ssoOwner, audit.ActionReadRecording, "")
}

// TestEveryRPCRefusesBlockedAdminAndOnlyListedOnesNeedStoredProfile calls every RPC with an empty request. All must refuse a blocked
// owner, and only the listed RPCs may require a stored profile. The second call uses a viewer's session, so
// that RPCs which only owners may call are not executed.
func TestEveryRPCRefusesBlockedAdminAndOnlyListedOnesNeedStoredProfile(t *testing.T) {
	t.Parallel()
	mesh := startSSOMesh(t, "eu-west")
	viewer, blocked := mesh.login(ssoViewer), mesh.login(ssoOwner)
	mesh.Block(blocked.Name)

	call := func(a *ssoAdmin, method string) string {
		ctx, cancel := context.WithTimeout(t.Context(), nodetest.Patience)
		defer cancel()
		return fmt.Sprint(a.client.CallNode(ctx, "", mesh.home.API(),
			func(ctx context.Context, conn grpc.ClientConnInterface, _ ...grpc.CallOption) error {
				stream := must.Get(conn.NewStream(ctx, &grpc.StreamDesc{ServerStreams: true}, method))
				_ = stream.SendMsg(new(emptypb.Empty)) // RecvMsg returns the status
				return stream.RecvMsg(new(emptypb.Empty))
			}))
	}

	var storedOnly, notServed []string
	protoregistry.GlobalFiles.RangeFilesByPackage("iapmesh.v1", func(file protoreflect.FileDescriptor) bool {
		for i := range file.Services().Len() {
			service := file.Services().Get(i)
			for j := range service.Methods().Len() {
				name := string(service.Methods().Get(j).Name())
				method := fmt.Sprintf("/%s/%s", service.FullName(), name)

				switch got := call(blocked, method); {
				case strings.Contains(got, "unknown service"):
					notServed = append(notServed, name)
				case !strings.Contains(got, "the account is blocked"):
					t.Errorf("%s called by a blocked owner: got %s, want \"the account is blocked\"", name, got)
				case strings.Contains(call(viewer, method), "requires a stored profile"):
					storedOnly = append(storedOnly, name)
				}
			}
		}
		return true
	})

	slices.Sort(storedOnly)
	want := "ApproveKey ConfirmRestoration Deny EndWrites IssueAdmin RenewAdmin Restore"
	if got := strings.Join(storedOnly, " "); got != want {
		t.Errorf("RPCs that require a stored profile = %s, want %s", got, want)
	}
	if !slices.Contains(notServed, "BeginAdminSession") || !slices.Contains(notServed, "RecoverOwner") {
		t.Errorf("RPCs not served to administrators = %v, want them to include BeginAdminSession and RecoverOwner",
			notServed)
	}
}
