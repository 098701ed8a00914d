package control_test

import (
	"context"
	"errors"
	"iter"
	"net/netip"
	"path"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/cluster/callsource"
	"github.com/iapmesh/iapmesh/cluster/rpctable"
	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/feature"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control"
	"github.com/iapmesh/iapmesh/node/control/grants"
	"github.com/iapmesh/iapmesh/node/control/grants/webhook"
	"github.com/iapmesh/iapmesh/node/control/restore"
	"github.com/iapmesh/iapmesh/node/control/rollout"
	"github.com/iapmesh/iapmesh/node/control/txn"
	sessions "github.com/iapmesh/iapmesh/node/signin/session"
	"github.com/iapmesh/iapmesh/node/state"
	v1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// callsWithoutRecord lists the RPCs that have no case in recordedCalls, keyed by the reason. The RPCs under
// "reads" must not commit.
var callsWithoutRecord = map[string]string{
	"reads": `GetStatus WatchStatus ListMembers WatchRollout ListKeys GetKey ListSigningKeys GetResources
		ListConfigChanges GetConfigChange ListCertificates
		ListRevocations ListAdmins ListNodes GetNode GetLineage PreviewNodeRevocation GetLostCommits
		ListAcceptedLosses ListAuthorities ListRecipientGroups GetGossipRing GetSSHCA GetRestoration ListSessions
		ListAccess ListMemberships ListLastOpened Diagnose CheckNode CheckNetwork ProbeControlNodes Locate
		AnnounceRestore BeforeVote CheckJoin ListConsents ListConnections ListNodeConnections GetNodeTraffic`,
	"no call of the leader; TestEndConnectionResolvesIDAndAuditsBeforeClosing has it": "EndConnection EndNodeConnection",
	"serves the audit log itself":                                        "Ship Query Fetch Summarize CheckIndex ListRanges FetchRanges",
	"upkeep of a node that has joined":                                   "Confirm Renew AnnounceSigningKey Report Follow",
	"keeps the sign-ins that proxies record":                             "KeepSignIn RenewSession UseGrant",
	"changes the state only by Revoke":                                   "ServeProvider",
	"as EndSession; TestMCPConsentsCanBeListedAndRevoked has its record": "EndConsent",
	"hands the request to RelayJoin":                                     "Join",
	"hands the denial to CommitDenial":                                   "Deny",
	"no call of the leader; records before reading":                      "ReadRecording RecordReading",
	"changes the state only by CloseAuditLog":                            "MembershipStatus",
}

// rpcFixture makes calls through the same handlers that gRPC uses.
type rpcFixture struct {
	*fixture
	log      *fullLog
	voters   *fakeVoters
	handlers map[string]func(context.Context, proto.Message) error
	commits  atomic.Int64 // number of commits made by RPCs
}

// countCommits counts the commits that have a caller. The leader's own tasks have none.
type countCommits struct {
	store.Store
	n *atomic.Int64
}

func (c countCommits) Commit(ctx context.Context, t store.Txn) (store.Revision, error) {
	if txn.Caller(ctx) != "" {
		c.n.Add(1)
	}
	return c.Store.Commit(ctx, t)
}

// oneRequest is a stream on which the client sends one message.
type oneRequest struct {
	grpc.ServerStream
	ctx context.Context
	req proto.Message
}

func (s oneRequest) Context() context.Context { return s.ctx }
func (s oneRequest) SendMsg(any) error        { return nil }

func (s oneRequest) RecvMsg(into any) error {
	if s.req != nil {
		proto.Merge(into.(proto.Message), s.req)
	}
	return nil
}

func (w *rpcFixture) RegisterService(desc *grpc.ServiceDesc, server any) {
	for _, m := range desc.Methods {
		w.handlers[m.MethodName] = func(ctx context.Context, req proto.Message) error {
			return errOf2(m.Handler(server, ctx, oneRequest{req: req}.RecvMsg, nil))
		}
	}
	for _, s := range desc.Streams {
		w.handlers[s.StreamName] = func(ctx context.Context, req proto.Message) error {
			return s.Handler(server, oneRequest{ctx: ctx, req: req})
		}
	}
}

type noSignIns struct{}

func (noSignIns) Keep(context.Context, *keyring.Node, *v1.SignIn) error { return nil }
func (noSignIns) End(context.Context, string) error                     { return nil }

func (noSignIns) Renew(context.Context, string, string, string) (*v1.RenewSessionResponse, error) {
	return nil, errors.ErrUnsupported
}

func (noSignIns) Export(context.Context) (iter.Seq2[store.Entry, error], error) {
	return func(func(store.Entry, error) bool) {}, nil
}

func startCalls(t *testing.T) *rpcFixture {
	t.Helper()
	w := &rpcFixture{fixture: newFixture(t), voters: &fakeVoters{members: map[string]rollout.Voter{}},
		handlers: map[string]func(context.Context, proto.Message) error{}}
	w.log = w.withFullLog()
	must.Do(t, w.voters.set(w.firstNode.id(), "127.0.0.1:1", true))
	w.configure(func(c *control.Config) {
		c.Store, c.Voters, c.PromoteAfter = countCommits{c.Store, &w.commits}, w.voters, 100*time.Hour
	})
	w.start().runs(w.firstNode, feature.All().Names())
	w.Register(w, control.Local{Members: func() []*v1.Member { return nil }})
	mesh := w.server(callerIs(w.firstNode), nil)
	mesh.SignIns = noSignIns{}
	v1.RegisterMeshServiceServer(w, mesh)
	v1.RegisterOwnerRecoveryServiceServer(w, mesh)
	v1.RegisterMigrationServiceServer(w, control.SignInExport{Controller: w.Controller, Of: noSignIns{}})
	v1.RegisterMembershipServiceServer(w, grants.Admin{Tracker: w.Tracker})
	v1.RegisterWebhookServiceServer(w, webhook.Admin{Sender: webhook.New(webhook.Config{Writer: w.Writer, Secrets: w.config.Secrets})})
	v1.RegisterAccessRequestServiceServer(w, grants.New(grants.Config{Writer: w.Writer, Caller: mesh.Caller,
		Identify: func(_ *state.View, name string) (*sessions.Session, error) {
			return &sessions.Session{Host: "auth.example.com", MintingNode: w.firstNode.id(),
				Identity: identity.Identity{Subject: "okta/" + name, Groups: []string{"okta/eng", "okta/leads"}}}, nil
		}}))
	return w
}

// newcomer returns a node that has not joined yet. It supports all features and has a provisioning key for
// its role.
func (w *rpcFixture) newcomer(name string, role v1.Role) *joiner {
	key := w.issue(func(r *v1.IssueKeyRequest) { r.Name, r.Grants, r.MaxUses = name, []v1.Role{role}, proto.Uint32(2) })
	j := newJoiner(w.t, key, name, "eu-west", role)
	j.body.Features = feature.All().Names()
	return j
}

func (w *rpcFixture) member(name string, role v1.Role) *joiner {
	j := w.newcomer(name, role)
	must.Do(w.t, errOf2(w.Provision.Join(w.t.Context(), j.attempt())))
	must.Do(w.t, errOf2(w.Provision.Confirm(w.t.Context(), j.id())))
	return j
}

// recordedCall is one use of an RPC. The cases run in order, in one mesh.
type recordedCall struct {
	rpc, action   string // action is the action of the expected audit record; it is empty for a join
	worksWhenFull bool   // whether the call succeeds while the audit log is full
	// prepare returns the request, or a func(context.Context) error if the call needs more than one message.
	prepare func() any
}

func recordedCalls(w *rpcFixture) []recordedCall {
	t := w.t
	const proxy, aggregator = v1.Role_ROLE_PROXY, v1.Role_ROLE_AGGREGATOR
	with := func(req proto.Message) func() any { return func() any { return req } }
	newPublic := func() []byte { return public(newKey(t)) }
	csr := func(key []byte) []byte {
		request, err := keyring.NewCSR(key)
		must.Do(t, err)
		return request
	}
	issue := func(name string, role v1.Role, approval bool) func() any {
		return with(&v1.IssueKeyRequest{Name: name, PublicKey: newPublic(), Grants: []v1.Role{role}, NeedsApproval: approval})
	}
	awaiting := func(name string, role v1.Role) func() any {
		return func() any {
			must.Do(t, errOf3(w.Provision.IssueKey(t.Context(), "admin/bob", issue(name, role, true)().(*v1.IssueKeyRequest))))
			return &v1.ApproveKeyRequest{Key: name}
		}
	}
	join := func(name string, role v1.Role) func() any {
		return func() any { return relay(w.newcomer(name, role).attempt()) }
	}
	ask := func(user string) *v1.AskForAccessRequest {
		return &v1.AskForAccessRequest{Token: user, Group: "root", Reason: "disk", Duration: durationpb.New(time.Hour)}
	}
	requestOf := func(user string) string { return w.view().AccessRequestsOf("okta/" + user)[0].Id }
	answer := func(user string, to v1.AccessRequestState) func() any {
		return func() any {
			must.Do(t, w.handlers["AskForAccess"](t.Context(), ask(user)))
			return &v1.AnswerAccessRequestRequest{Token: "lead", Id: requestOf(user), State: to}
		}
	}
	revoke := func(target v1.RevokeTarget, value string) *v1.RevokeRequest {
		return &v1.RevokeRequest{Target: target, Value: value, Block: target == v1.RevokeTarget_REVOKE_TARGET_USER}
	}
	regional, run := &v1.RegionSecret{Name: "db", Region: "eu-west"}, audit.Run(5).String()
	var scheduled string
	var px *joiner
	successor := newPublic()
	return []recordedCall{
		{"Apply", "apply", false, with(apply(t, requestsYAML+rootYAML+
			"---\n{kind: Route, name: a, hosts: [a.example.com], upstreams: [{url: 'http://127.0.0.1:1'}]}"))},
		{"DeleteResource", "apply", true, with(&v1.DeleteResourceRequest{Kind: "Route", Name: "a"})},
		{"SetSecret", "secret.set", false, with(&v1.SetSecretRequest{Name: "s", Value: []byte("x")})},
		{"DeleteSecret", "secret.delete", true, with(&v1.DeleteSecretRequest{Name: "s"})},
		{"SetRegionSecret", "secret.set", false, with(&v1.SetRegionSecretRequest{Secret: regional, Value: []byte("x")})},
		{"DeleteRegionSecret", "secret.delete", true, with(&v1.DeleteRegionSecretRequest{Secret: regional})},

		{"IssueAdmin", "admin.issue", false, with(adminRequest(t, "bob"))},
		{"RevokeAdmin", "admin.revoke", true, with(&v1.RevokeAdminRequest{Admin: "bob"})},
		{"RenewAdmin", "admin.renew", true, with(&v1.RenewAdminRequest{Csr: csr(w.admin)})},
		{"BeginAdminSession", "admin.login", false, func() any {
			w.enableAdminLogin()
			return func(ctx context.Context) error { return w.adminLogin(ctx, "sso/ana") }
		}},
		{"RecoverOwner", "admin.recover", true, with(&v1.RecoverOwnerRequest{Name: "rescue", Csr: csr(newKey(t))})},

		{"IssueKey", "key.issue", false, issue("k", proxy, false)},
		{"IssueKey", "key.issue", true, issue("k-agg", aggregator, false)},
		{"ApproveKey", "key.approve", false, awaiting("waits", proxy)},
		{"ApproveKey", "key.approve", true, awaiting("waits-agg", aggregator)},
		{"SuspendKey", "key.suspend", true, with(&v1.SuspendKeyRequest{Key: "k"})},
		{"ResumeKey", "key.resume", false, with(&v1.ResumeKeyRequest{Key: "k"})},
		{"RotateKey", "key.rotate", false, with(&v1.RotateKeyRequest{Key: "k", SuccessorPublicKey: newPublic()})},
		{"RevokeKey", "key.revoke", true, with(&v1.RevokeKeyRequest{Key: "k-agg"})},
		{"ScheduleKey", "key.schedule", false, func() any {
			scheduled = w.scheduled("edge").ID()
			return &v1.ScheduleKeyRequest{Key: scheduled, Rotator: "founder", RotateEvery: durationpb.New(8 * 24 * time.Hour)}
		}},
		{"RequestKeyRotation", "key.rotate-request", false, with(&v1.RequestKeyRotationRequest{Key: "edge"})},
		{"ProposeSuccessor", "key.propose", false, func() any {
			return &v1.ProposeSuccessorRequest{KeyId: scheduled, SuccessorPublicKey: successor}
		}},
		{"CompleteRotation", "key.rotate", true, func() any {
			return &v1.CompleteRotationRequest{KeyId: scheduled, SuccessorId: keyring.KeyID(successor)}
		}},

		{"RelayJoin", "", false, join("new", proxy)},
		{"RelayJoin", "", true, join("new-agg", aggregator)},
		{"RemoveNode", "node.remove", true, with(&v1.RemoveNodeRequest{Node: "new"})},
		{"RebindNode", "node.rebind", false, func() any {
			px = w.member("px", proxy)
			return &v1.RebindNodeRequest{Node: "px", Key: "waits"}
		}},
		{"QuarantineNode", "node.quarantine", true, with(&v1.QuarantineNodeRequest{Node: "px", Reason: "odd"})},
		{"ReleaseNode", "node.release", false, with(&v1.ReleaseNodeRequest{Node: "px"})},
		{"AddNodeRole", "node.add-role", true, with(&v1.AddNodeRoleRequest{Node: "founder", Role: aggregator})},
		{"Leave", "node.leave", true, func() any {
			server := w.server(callerIs(w.member("leaves", proxy)), nil)
			return func(ctx context.Context) error { return errOf2(server.Leave(ctx, &v1.LeaveRequest{})) }
		}},

		{"Revoke", "revoke.user", true, with(revoke(v1.RevokeTarget_REVOKE_TARGET_USER, "okta/eve"))},
		{"Revoke", "revoke.device", true, func() any {
			w.addLaptops()
			return revoke(v1.RevokeTarget_REVOKE_TARGET_DEVICE, "laptops/C02XK1")
		}},
		{"Revoke", "revoke.session", true, with(revoke(v1.RevokeTarget_REVOKE_TARGET_SESSION, "sid-1"))},
		{"Revoke", "revoke.node", true, func() any { return revoke(v1.RevokeTarget_REVOKE_TARGET_NODE, px.id()) }},
		{"Revoke", "revoke.signing_key", true, func() any {
			return revoke(v1.RevokeTarget_REVOKE_TARGET_SIGNING_KEY, kidOf(w.member("signs", proxy)))
		}},
		{"LiftRevocation", "revocation.lift", false,
			with(&v1.LiftRevocationRequest{Kind: v1.RevocationKind_REVOCATION_KIND_SUBJECT, Value: "okta/eve"})},
		{"EndSession", "revoke.session", true, with(&v1.EndSessionRequest{SessionId: "sid-2"})},
		{"CommitDenial", "revoke.session", true,
			with(&v1.CommitDenialRequest{Denial: w.signedDenial(w.admin, keyring.DenySession, "sid-3", nil)})},
		{"HandIn", "revoke.session", true, with(handInRequest(&control.Forgotten{Until: store.Revision{Epoch: 1, Index: 1},
			Denials: []keyring.Denial{{Kind: keyring.DenySession, Value: "sid-4"}}}))},
		{"SettleLostCommits", "history.settle", false, with(&v1.SettleLostCommitsRequest{})},

		{"AskForAccess", "access.request", false, with(ask("ana"))},
		{"AnswerAccessRequest", "access.approve", false, answer("ana", approve)},
		{"AnswerAccessRequest", "access.refuse", true, answer("bob", refuse)},
		{"AnswerAccessRequest", "access.withdraw", true, answer("cem", withdraw)},
		{"DeleteMembership", "access.withdraw", true, func() any { return &v1.DeleteMembershipRequest{Id: requestOf("ana")} }},
		{"TestWebhook", "webhook.test", false, with(&v1.TestWebhookRequest{Group: "fire"})},

		{"AcceptLoss", "audit.accept-loss", false, with(&v1.AcceptLossRequest{Id: "0123456789abcdef", Reason: "disk",
			Ranges: []*v1.LostRange{{Node: w.firstNode.id(), Run: run, ToRun: run, To: 1}}})},

		{"RotateAuthority", "ca.prepare", true, with(&v1.RotateAuthorityRequest{})},
		{"RotateRecipientGroup", "group.rotate", true, with(&v1.RotateRecipientGroupRequest{Name: keyring.GroupProxies})},
		{"RotateGossipKey", "rotation.force", true, with(&v1.RotateGossipKeyRequest{Force: true})},
		{"RotateSigningKeys", "signing-key.rotate", true, with(&v1.RotateSigningKeysRequest{})},
		{"RotateSSHCA", "ssh-ca.rotate", true, func() any {
			ssh := &sshFixture{regionFixture: &regionFixture{fixture: w.fixture}}
			w.Register(ssh, control.Local{})
			must.Do(t, ssh.applyRoute("home", "eu-west"))
			ssh.ca("home")
			return &v1.RotateSSHCARequest{}
		}},

		{"ExportSignIns", "store.export-sign-ins", false, with(&v1.ExportSignInsRequest{})},
		{"EndWrites", "store.end-writes", false, with(&v1.EndWritesRequest{})},
		{"EndWrites", "store.end-writes", true, with(&v1.EndWritesRequest{Resume: true})},
		{"Save", "snapshot.save", false, with(&v1.SaveRequest{})},
		{"Restore", "snapshot.restore", false, func() any {
			in := w.signed(w.saved())
			return func(ctx context.Context) error { return errOf3(w.Restores.Restore(ctx, "admin/ana", in)) }
		}},
		{"ReportDenials", "snapshot.report-denials", true, func() any {
			req := denialReport(t, w.firstNode.id(), w.firstNode.node, w.view().Revision.Epoch, [32]byte{1},
				keyring.Denial{Kind: keyring.DenySubject, Value: "okta/mal", Block: true, At: w.clock.now(), By: "admin/ana"})
			return func(ctx context.Context) error { return errOf2(w.Restores.ReportDenials(ctx, req, [32]byte{1})) }
		}},
		{"ConfirmRestoration", "snapshot.confirm", false, func() any {
			return &v1.ConfirmRestorationRequest{ListDigest: restore.Status(w.view()).ListDigest}
		}},
		{"TransferLeadership", "control.transfer-request", true, func() any {
			next := w.member("next", v1.Role_ROLE_CONTROL)
			must.Do(t, w.voters.set(next.id(), "127.0.0.1:9", true))
			w.runs(next, feature.All().Names())
			return &v1.TransferLeadershipRequest{}
		}},
	}
}

// count returns the number of audit records with the given action, excluding the leader's own records.
func (w *rpcFixture) count(action string) (n int) {
	w.awaitRecords()
	w.auditLog.mu.Lock()
	defer w.auditLog.mu.Unlock()
	for _, r := range w.auditLog.records {
		if r.Detail["action"] == action && r.Actor.Subject != "leader" {
			n++
		}
	}
	return n
}

func TestEveryMutatingRPCWritesAuditRecord(t *testing.T) {
	t.Parallel()
	w := startCalls(t)
	const source = "192.0.2.7"
	ctx := callsource.With(txn.WithCaller(t.Context(), "admin/ana"), "admin/ana", netip.MustParseAddr(source))
	cases := recordedCalls(w)
	wantEveryRPC(t, cases)

	for _, name := range strings.Fields(callsWithoutRecord["reads"]) {
		if call := w.handlers[name]; call != nil && !strings.HasPrefix(name, "Watch") {
			_ = call(ctx, nil)
			if w.commits.Load() != 0 {
				t.Fatalf("%s is listed as read-only, but made a commit", name)
			}
		}
	}

	for _, tc := range cases {
		req := tc.prepare()
		call, ok := req.(func(context.Context) error)
		if !ok {
			call = func(ctx context.Context) error { return w.handlers[tc.rpc](ctx, req.(proto.Message)) }
		}

		records, commits := w.count(tc.action), w.commits.Load()
		w.log.full.Store(true)
		err := call(ctx)
		w.log.full.Store(false)
		if !tc.worksWhenFull {
			if !errors.Is(err, errFull) || w.commits.Load() != commits {
				t.Fatalf("%s with a full audit log: got error %v and %d commits, want errFull and no commit",
					tc.rpc, err, w.commits.Load()-commits)
			}
			err = call(ctx)
		}
		if err != nil {
			t.Fatalf("%s (action %s) failed: %v", tc.rpc, tc.action, err)
		}

		if got := w.count(tc.action) - records; got != 1 {
			t.Errorf("%s wrote %d audit records with action %q, want 1", tc.rpc, got, tc.action)
		}
		if r := w.newest(tc.action); isForAdmins(tc.rpc) && r.SourceIP != source {
			t.Errorf("%s: the record lacks the caller's address: %+v", tc.rpc, r)
		}
	}
}

// newest returns the most recent audit record with the given action, excluding the leader's own records.
func (w *rpcFixture) newest(action string) *audit.Record {
	w.auditLog.mu.Lock()
	defer w.auditLog.mu.Unlock()
	for _, r := range slices.Backward(w.auditLog.records) {
		if r.Detail["action"] == action && r.Actor.Subject != "leader" {
			return r
		}
	}
	return new(audit.Record)
}

func isForAdmins(rpc string) bool {
	for method, row := range rpctable.All() {
		if path.Base(method) == rpc {
			return row.Role != ""
		}
	}
	return false
}

// wantEveryRPC checks that every RPC of every service, on any server, is either tested or exempt. This also
// covers the console, which changes the mesh only through these RPCs.
func wantEveryRPC(t *testing.T, cases []recordedCall) {
	t.Helper()
	listed := map[string]int{} // how many services have a method of this name
	for _, names := range callsWithoutRecord {
		for _, name := range strings.Fields(names) {
			listed[name] = 0
		}
	}
	for _, tc := range cases {
		listed[tc.rpc] = 0
	}

	// A mutating administrator RPC cannot be exempted as a read. Other tests check the audit records of Deny
	// and EndConnection.
	for method, row := range rpctable.All() {
		name := path.Base(method)
		hasCase := slices.ContainsFunc(cases, func(tc recordedCall) bool { return tc.rpc == name })
		if row.Mutates && row.Role != "" && !hasCase && name != "Deny" && name != "EndConnection" {
			t.Errorf("%s changes the mesh: add a case to recordedCalls", method)
		}
	}

	protoregistry.GlobalFiles.RangeFilesByPackage("iapmesh.v1", func(file protoreflect.FileDescriptor) bool {
		for i := range file.Services().Len() {
			for methods, j := file.Services().Get(i).Methods(), 0; j < methods.Len(); j++ {
				name := string(methods.Get(j).Name())
				if _, ok := listed[name]; !ok {
					t.Errorf("%s: add a case to recordedCalls, or say in callsWithoutRecord why it needs no record",
						methods.Get(j).FullName())
				}
				listed[name]++
			}
		}
		return true
	})
	for name, services := range listed {
		if services != 1 {
			t.Errorf("%s is a method of %d services, want 1", name, services)
		}
	}
}
