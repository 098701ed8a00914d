package control_test

import (
	"bytes"
	"context"
	"crypto/rand"
	"fmt"
	"maps"
	"path"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/testing/protocmp"

	"github.com/iapmesh/iapmesh/cluster/rpctable"
	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/rpc"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control"
	"github.com/iapmesh/iapmesh/node/control/grants"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/state"
	v1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

// retryingClient makes unary calls with a request ID, through the interceptor for administrators.
type retryingClient struct {
	world   *fixture
	as      control.Administrator
	methods map[string]func(context.Context, proto.Message) (any, error)
}

func newRetryingClient(w *fixture) *retryingClient {
	c := &retryingClient{world: w, as: control.Administrator{Name: "admin/ana", Role: keyring.Owner},
		methods: map[string]func(context.Context, proto.Message) (any, error){}}
	w.Register(c, control.Local{})
	v1.RegisterMembershipServiceServer(c, grants.Admin{Tracker: w.Tracker})
	return c
}

func (c *retryingClient) RegisterService(desc *grpc.ServiceDesc, server any) {
	admins := &control.Administrators{Controller: c.world.Controller,
		Caller: func(context.Context) (control.Administrator, error) { return c.as, nil }}
	for _, m := range desc.Methods {
		c.methods[m.MethodName] = func(ctx context.Context, req proto.Message) (any, error) {
			return m.Handler(server, ctx, oneRequest{req: req}.RecvMsg, admins.Unary)
		}
	}
}

func (c *retryingClient) call(id, method string, req any) (any, error) {
	ctx := metadata.NewIncomingContext(c.world.t.Context(), metadata.Pairs(rpc.RequestIDHeader, id))
	return c.methods[method](ctx, req.(proto.Message))
}

func (w *fixture) receipts() []store.Entry {
	entries, _, err := w.engine.List(w.t.Context(), state.PrefixReceipt)
	must.Do(w.t, err)
	return entries
}

func isReceipt(e store.Entry) bool { return strings.HasPrefix(e.Key, state.PrefixReceipt) }

// stableFields ignores the response fields that a retry fills from the current state.
var stableFields = cmp.Options{protocmp.Transform(), protocmp.IgnoreMessages(&v1.Rollout{}),
	protocmp.IgnoreFields(&v1.RenewAdminResponse{}, "certificate"),
	protocmp.IgnoreFields(&v1.RevokeResponse{}, "ended"),
	protocmp.IgnoreFields(&v1.RotateGossipKeyResponse{}, "ring"),
	protocmp.IgnoreFields(&v1.ProvisioningKey{}, "cascade_revision"),
	protocmp.IgnoreFields(&v1.AuthorityStatus{}, "holds", "authority"), // the CA's pin is still compared
	protocmp.IgnoreMessages(&v1.RecipientGroupStatus{}),
	protocmp.IgnoreFields(&v1.ConfirmRestorationResponse{}, "status"),
}

func TestRetriedMutatingRPCsTakeEffectOnce(t *testing.T) {
	t.Parallel()

	untested := map[string]bool{}
	for method, row := range rpctable.All() {
		if row.Mutates && row.Role != "" && row.AnsweredBy == rpctable.Leader {
			untested[path.Base(method)] = true
		}
	}
	delete(untested, "Restore") // a stream, which continues where its last attempt ended

	w := startCalls(t)
	client, ctx := newRetryingClient(w.fixture), txn.WithCaller(t.Context(), "admin/ana")
	isChange := maps.Clone(untested)
	for _, tc := range recordedCalls(w) {
		req := tc.prepare()
		if call, ok := req.(func(context.Context) error); ok {
			must.Do(t, call(ctx))
			continue
		}
		if !isChange[tc.rpc] {
			must.Do(t, w.handlers[tc.rpc](ctx, req.(proto.Message)))
			continue
		}
		delete(untested, tc.rpc)

		id, records, receipts := rand.Text(), w.count(tc.action), len(w.receipts())
		first, err := client.call(id, tc.rpc, req)
		if err != nil {
			t.Fatalf("first call of %s failed: %v", tc.rpc, err)
		}
		if len(w.receipts()) != receipts+1 {
			t.Errorf("%s stores no receipt: call receipt.Complete in its commit", tc.rpc)
		}
		if tc.rpc == "TransferLeadership" { // this node no longer leads, so it cannot answer a retry
			continue
		}

		commits := w.commits.Load()
		again, err := client.call(id, tc.rpc, req)
		if err != nil {
			t.Fatalf("retry of %s failed: %v", tc.rpc, err)
		}
		if diff := cmp.Diff(first, again, stableFields); diff != "" {
			t.Errorf("the retry of %s has another response (-first +retry):\n%s", tc.rpc, diff)
		}
		if r, ok := again.(interface{ GetRollout() *v1.Rollout }); ok && r.GetRollout().GetRevision() == nil {
			t.Errorf("the retry of %s has no rollout to wait for", tc.rpc)
		}
		if n, more := w.count(tc.action)-records, w.commits.Load()-commits; n != 1 || more != 0 {
			t.Errorf("%s wrote %d audit records and its retry made %d commits, want 1 and 0", tc.rpc, n, more)
		}
	}

	for method := range untested {
		t.Errorf("%s has no case in recordedCalls", method)
	}
}

func TestRetryAtNewLeaderReturnsOriginalResponse(t *testing.T) {
	t.Parallel()
	w := newFixture(t)
	stop := w.lead(w.Controller)
	old, successor := w.issue(nil), public(newKey(t))
	id, req := rand.Text(), &v1.RotateKeyRequest{Key: w.key(old.ID()).Name, SuccessorPublicKey: successor}
	first, err := newRetryingClient(w).call(id, "RotateKey", req)
	must.Do(t, err)

	stop()
	w.configure(func(*control.Config) {})
	client := newRetryingClient(w.start())
	again, err := client.call(id, "RotateKey", req)
	must.Do(t, err)
	if diff := cmp.Diff(first, again, stableFields); diff != "" {
		t.Errorf("the responses differ (-first +retry):\n%s", diff)
	}

	_, err = client.call(rand.Text(), "RotateKey", req)
	wantKind(t, "a new call", err, fault.Invalid, "generate a new key")
	client.as.Name = "admin/bob"
	_, err = client.call(id, "RotateKey", req)
	wantKind(t, "another caller", err, fault.Invalid, "generate a new key")
	client.as = control.Administrator{Name: "admin/ana", Role: keyring.Viewer}
	_, err = client.call(id, "RotateKey", req)
	wantKind(t, "a caller who has lost the role", err, fault.Denied, "owner")
	client.as.Role = keyring.Owner
	_, err = client.call("short", "RotateKey", req)
	wantKind(t, "a guessable ID", err, fault.Invalid, "request ID")
}

func TestReusedRequestIDDoesNotSuppressDifferentChange(t *testing.T) {
	t.Parallel()
	w := startCalls(t)
	client, id := newRetryingClient(w.fixture), rand.Text()

	for _, user := range []string{"okta/eve", "okta/mallory"} {
		req := &v1.RevokeRequest{Target: v1.RevokeTarget_REVOKE_TARGET_USER, Value: user}
		must.Do(t, errOf2(client.call(id, "Revoke", req)))
	}

	if n := w.count("revoke.user"); n != 2 {
		t.Errorf("revoke.user audit records = %d, want 2", n)
	}
}

// The retry must still report the nodes that the cascade affected, and must not quarantine a node again
// that was released in between.
func TestRetriedCascadeReportsOriginallyAffectedNodes(t *testing.T) {
	t.Parallel()
	w := start(t)
	key := w.issue(nil)
	px := w.joined(key, "px", "eu-west")
	client, id := newRetryingClient(w), rand.Text()
	req := &v1.RevokeKeyRequest{Key: key.ID(), Cascade: v1.Cascade_CASCADE_QUARANTINE}
	first, err := client.call(id, "RevokeKey", req)
	must.Do(t, err)
	must.Do(t, errOf2(client.call(rand.Text(), "ReleaseNode", &v1.ReleaseNodeRequest{Node: "px"})))

	again, err := client.call(id, "RevokeKey", req)
	must.Do(t, err)
	want, got := first.(*v1.RevokeKeyResponse).Blast, again.(*v1.RevokeKeyResponse).Blast
	if diff := cmp.Diff(want, got, stableFields); diff != "" || len(got.Nodes) != 1 {
		t.Errorf("the retry reports %d nodes, want 1 and the same blast radius (-first +retry):\n%s", len(got.Nodes), diff)
	}
	if !w.node(px).Trusted() {
		t.Error("the retry has quarantined the node again")
	}
}

func TestUncertainCommitIsResolvedByIdempotencyReceipt(t *testing.T) {
	t.Parallel()
	w := start(t)
	w.engine.setCommitHook(func(t store.Txn) (bool, error) {
		if slices.ContainsFunc(t.Puts, isReceipt) {
			return true, store.ErrInDoubt
		}
		return false, nil
	})

	_, err := newRetryingClient(w).call(rand.Text(), "RotateAuthority", &v1.RotateAuthorityRequest{})
	if n := len(w.view().Keyring.Authorities); err != nil || n != 2 {
		t.Errorf("got %d CAs and error %v, want 2 CAs and no error", n, err)
	}
}

func TestConcurrentRetriesOfOneRequestCommitOnce(t *testing.T) {
	t.Parallel()
	w := startCalls(t)
	client, id := newRetryingClient(w.fixture), rand.Text()

	var attempts sync.WaitGroup
	for range 8 {
		attempts.Go(func() {
			req := &v1.RevokeRequest{Target: v1.RevokeTarget_REVOKE_TARGET_USER, Value: "okta/eve"}
			if _, err := client.call(id, "Revoke", req); err != nil {
				t.Error(err)
			}
		})
	}
	attempts.Wait()

	if n := w.count("revoke.user"); n != 1 {
		t.Errorf("revoke.user audit records = %d, want 1", n)
	}
}

func TestRetryOfLargeApplyListsItsChanges(t *testing.T) {
	t.Parallel()
	w := start(t)
	var routes []string
	for i := range 200 {
		routes = append(routes, fmt.Sprintf("{kind: Route, name: r%d, hosts: [r%[1]d.example.com], "+
			"upstreams: [{url: 'http://127.0.0.1:1'}], request_headers: {X-Padding: %s}}", i, strings.Repeat("x", 1000)))
	}
	client, id, req := newRetryingClient(w), rand.Text(), apply(t, strings.Join(routes, "\n---\n"))
	must.Do(t, errOf2(client.call(id, "Apply", req)))

	again, err := client.call(id, "Apply", req)
	must.Do(t, err)
	changes := again.(*v1.ApplyResponse).Changes
	if len(changes) != 200 || changes[0].Action != "create" || len(changes[0].After) > 0 {
		t.Errorf("the retry lists %d changes, want 200 creations without specs", len(changes))
	}
}

func TestIdempotencyReceiptsHideRequestDataAndExpire(t *testing.T) {
	t.Parallel()
	w := start(t)
	const name = "a-recognizable-name"
	req := &v1.IssueKeyRequest{Name: name, PublicKey: public(newKey(t)), Grants: []v1.Role{v1.Role_ROLE_PROXY}}
	must.Do(t, errOf2(newRetryingClient(w).call(rand.Text(), "IssueKey", req)))

	if stored := w.receipts(); len(stored) != 1 || bytes.Contains(stored[0].Value, []byte(name)) {
		t.Fatalf("stored receipts = %v, want one that does not contain the key's name in plain text", stored)
	}
	if slices.ContainsFunc(w.saved().Entries, isReceipt) {
		t.Error("the snapshot contains the receipt, want it left out")
	}
	if used := w.view().FeaturesInUse(); len(used) > 0 {
		t.Errorf("the receipt has enabled %v, which prevents a rollback", used)
	}

	w.pass(rpc.RetryWindow)
	w.settled()
	if len(w.receipts()) != 1 {
		t.Fatal("the receipt is gone while a client may still retry")
	}
	for range 2 {
		w.pass(20 * time.Minute)
		w.settled()
	}
	waittest.Eventually(w.t, "the receipt is deleted", func() bool { return len(w.receipts()) == 0 })
}
