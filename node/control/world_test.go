package control_test

import (
	"context"
	"crypto/ed25519"
	"crypto/rand"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/netip"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/cluster/raftstore"
	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/internal/version"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/keyring/seal"
	"github.com/iapmesh/iapmesh/node/control"
	"github.com/iapmesh/iapmesh/node/control/provision"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/clocktest"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

// patience is how long a test waits for an expected event. It is generous because a shared machine can
// stall for seconds.
const patience = 2 * time.Minute

// clock is a fake clock that the test advances manually.
type clock struct {
	mu sync.Mutex
	t  time.Time // guarded by mu
	// After the first jump, the clock's times have a monotonic reading, which counts from base. Guarded by mu.
	base   time.Time
	jumped time.Duration
}

func (c *clock) now() time.Time {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.base.IsZero() {
		return c.t
	}
	return clocktest.Jump(c.base.Add(c.t.Sub(c.base)), c.jumped)
}

// jump moves only the wall clock. The first call must be jump(0).
func (c *clock) jump(d time.Duration) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.base.IsZero() {
		c.base = time.Now()
	}
	c.jumped += d
}

func (c *clock) advance(d time.Duration) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.t = c.t.Add(d)
}

// auditLog is an in-memory audit log.
type auditLog struct {
	mu      sync.Mutex
	records []*audit.Record // guarded by mu
	counted atomic.Int64    // refusals that were counted instead of recorded
}

func (tr *auditLog) CountRefusal(netip.Addr, *audit.Record) { tr.counted.Add(1) }

func (*auditLog) Admits(*audit.Record) error { return nil }
func (*auditLog) Gap(string)                 {}
func (*auditLog) Ship() func() bool          { return func() bool { return true } }
func (*auditLog) Lag() time.Duration         { return 0 }

func (tr *auditLog) Record(ctx context.Context, r *audit.Record) error {
	tr.mu.Lock()
	defer tr.mu.Unlock()
	tr.records = append(tr.records, r)
	return ctx.Err()
}

// with returns the records of a kind whose detail name has the given value.
func (tr *auditLog) with(kind audit.Kind, name, value string) []*audit.Record {
	tr.mu.Lock()
	defer tr.mu.Unlock()
	var out []*audit.Record
	for _, r := range tr.records {
		if r.Kind == kind && r.Detail[name] == value {
			out = append(out, r)
		}
	}
	return out
}

// noPeersTransport is the Raft transport of a single-node store. Dialing always fails.
type noPeersTransport struct{ net.Listener }

func (noPeersTransport) Dial(string, string, time.Duration) (net.Conn, error) {
	return nil, errors.New("alone")
}

// hookedStore wraps the Raft store with a hook that lets a test observe commits or make them fail.
type hookedStore struct {
	*raftstore.Store
	mu sync.Mutex
	// commitHook runs before each commit. If it returns an error, Commit returns that error: after committing
	// if after is true, and otherwise without committing. Guarded by mu.
	commitHook func(store.Txn) (after bool, err error)
}

func (w *hookedStore) Commit(ctx context.Context, t store.Txn) (store.Revision, error) {
	w.mu.Lock()
	spoil := w.commitHook
	w.mu.Unlock()
	if spoil == nil {
		return w.Store.Commit(ctx, t)
	}
	after, err := spoil(t)
	if err != nil && !after {
		return store.Revision{}, err
	}
	at, commitErr := w.Store.Commit(ctx, t)
	if commitErr == nil && err != nil {
		return store.Revision{}, err
	}
	return at, commitErr
}

func (w *hookedStore) setCommitHook(f func(store.Txn) (bool, error)) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.commitHook = f
}

// fixture is a mesh whose first node runs as the leader in this process, on a real Raft store.
type fixture struct {
	*control.Controller
	config    control.Config
	t         testing.TB
	engine    *hookedStore
	source    *state.Source
	clock     *clock
	auditLog  *auditLog
	firstNode *joiner
	admin     ed25519.PrivateKey         // the key of the owner ana
	boot      keyring.ProvisioningSecret // the bootstrap key; grants control and proxy, 16 uses
	pin       [32]byte
}

func newFixture(t testing.TB) *fixture {
	t.Helper()
	return newFixtureCreatedWith(t, version.Current().Version)
}

func newFixtureCreatedWith(t testing.TB, createdWith string) *fixture {
	t.Helper()
	return newFixtureFrom(t, func(b *control.Bootstrap) { b.Mesh.CreatedWith = createdWith })
}

// newFixtureFrom returns a fixture whose mesh is created from the initial state as adjust leaves it.
func newFixtureFrom(t testing.TB, adjust func(*control.Bootstrap)) *fixture {
	t.Helper()
	w := &fixture{t: t, clock: &clock{t: time.Now().UTC().Truncate(time.Second)}, auditLog: &auditLog{}}
	authority, caKey, err := keyring.NewAuthority(nil, w.clock.now(), "mesh.test")
	must.Do(t, err)
	w.pin = keyring.Pin(authority.Certificate)
	w.boot, err = keyring.GenerateKey(w.pin, nil)
	must.Do(t, err)
	key, err := keyring.IssueKey(keyring.BootstrapRequest(w.boot.PublicKey(), "init", w.clock.now()))
	must.Do(t, err)

	w.firstNode = newJoiner(t, w.boot, "founder", "eu-west", iapmeshv1.Role_ROLE_CONTROL,
		iapmeshv1.Role_ROLE_PROXY)
	firstNode := &keyring.Node{
		ID: w.firstNode.id(), Name: "founder", Region: "eu-west",
		Roles:     []keyring.Role{keyring.RoleControl, keyring.RoleProxy},
		Addresses: keyring.Addresses{Mesh: "127.0.0.1:1"}, PublicKey: public(w.firstNode.node),
		SealingPublicKey: w.firstNode.sealing.PublicKey(),
		SessionPublicKey: public(w.firstNode.session), ProvisioningKey: key.ID, BoundKey: key.ID,
		State: keyring.NodeActive, JoinID: "00",
		EnrolledAt: w.clock.now(), StateSince: w.clock.now(),
		CertExpiresAt: w.clock.now().Add(keyring.NodeCertLife),
	}

	w.admin = newKey(t)
	admin, err := keyring.NewAdmin("ana", keyring.Owner, public(w.admin), w.clock.now())
	must.Do(t, err)

	engine := newEngine(w, firstNode.ID)
	w.engine = &hookedStore{Store: engine}
	found := control.Bootstrap{
		Mesh:      keyring.Mesh{ID: "m-1", TrustDomain: "mesh.test", CreatedAt: w.clock.now()},
		Authority: &authority, AuthorityKey: caKey,
		Node: firstNode, SealingKey: w.firstNode.sealing, Admin: &admin, Keys: []keyring.Key{key},
	}
	adjust(&found)

	lead, stop := context.WithTimeout(t.Context(), patience)
	err = errors.New("the engine does not lead")
	_ = engine.RunAsLeader(lead, func(ctx context.Context, term store.Term) error {
		defer stop()
		err = control.Found(ctx, engine, found)
		if again := control.Found(ctx, engine, found); !fault.Is(again, fault.Conflict) {
			t.Errorf("second call of Found: got error %v, want Conflict", again)
		}

		// Only tests of the feature gate give their nodes features, so the mesh must not require any.
		if err == nil {
			_, err = engine.Commit(ctx, store.Txn{Term: term, Deletes: []string{state.PathFormat}})
		}
		return err
	})
	must.Do(t, err)

	w.source = state.NewSource(engine, slog.New(slog.DiscardHandler))
	w.run(w.source.Run)
	w.configure(func(c *control.Config) {
		*c = control.Config{
			Config: txn.Config{
				NodeID: w.firstNode.id(), Store: w.engine, Source: w.source, AuditLog: w.auditLog,
				Logger: slog.New(slog.DiscardHandler), Now: w.clock.now,
				Leader: func() (string, string) { return "n-other", "127.0.0.1:2" },
			},
			Secrets: seal.Member{Node: w.firstNode.id(), Key: w.firstNode.sealing},
			Epochs:  w.engine, Tick: 20 * time.Millisecond, Session: tokenOf,
		}
	})
	return w
}

// newEngine runs an empty single-node Raft store.
func newEngine(w *fixture, nodeID string) *raftstore.Store {
	w.t.Helper()
	dir := w.t.TempDir()
	sealer, err := seal.Create(w.t.Context(), dir, []string{seal.KeyFileURL(filepath.Join(dir, "seal.key"))})
	must.Do(w.t, err)
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	must.Do(w.t, err)

	engine, err := raftstore.Open(raftstore.Config{
		Dir: filepath.Join(dir, "raft"), NodeID: nodeID, Transport: noPeersTransport{listener}, Seal: sealer, Bootstrap: true,
		Heartbeat: 100 * time.Millisecond,
		Lease:     80 * time.Millisecond, DiskStall: time.Hour, // these tests do not cover disk stalls
	})
	must.Do(w.t, err)
	w.run(engine.Run)
	return engine
}

// configure changes the configuration and creates a new controller, which is not started yet.
func (w *fixture) configure(change func(*control.Config)) {
	change(&w.config)
	w.Controller = control.New(w.config)
}

// tokenOf parses the fake session tokens of these tests, which have the form "token SESSION USER".
func tokenOf(_ *state.View, token string) (id, subject string, err error) {
	if parts := strings.Fields(token); len(parts) == 3 && parts[0] == "token" {
		return parts[1], parts[2], nil
	}
	return "", "", fault.New(fault.Unauthenticated, "not a token")
}

// start runs the controller and waits until it is the leader.
func (w *fixture) start() *fixture {
	w.t.Helper()
	w.run(w.Controller.Run)
	w.awaitLeadership(w.Controller)
	return w
}

// lead runs a controller as the leader until stop is called.
func (w *fixture) lead(c *control.Controller) (stop func()) {
	w.t.Helper()
	ctx, cancel := context.WithCancel(w.t.Context())
	done := make(chan error, 1)
	go func() { done <- c.Run(ctx) }()
	w.awaitLeadership(c)
	return func() { cancel(); <-done }
}

func (w *fixture) awaitLeadership(c *control.Controller) {
	w.t.Helper()
	waittest.Eventually(w.t, "the controller is the leader", func() bool { term, _ := c.Leading(); return term != 0 && w.source.Load() != nil })
}

// start returns a running fixture whose leader has moved the records of the mesh's creation to the audit
// log. That is a commit, which would otherwise race with tests that expect no writes.
func start(t testing.TB) *fixture {
	t.Helper()
	w := newFixture(t).start()

	waittest.Eventually(w.t, "no audit record is pending, and the view is current", func() bool {
		pending, at, err := w.engine.List(t.Context(), state.PrefixAuditPending)
		return err == nil && len(pending) == 0 && !w.view().Revision.Before(at)
	})
	return w
}

func (w *fixture) run(f func(context.Context) error) {
	ctx, cancel := context.WithCancel(context.Background())
	done := make(chan error, 1)
	go func() { done <- f(ctx) }()
	w.t.Cleanup(func() {
		cancel()
		if err := <-done; err != nil && !errors.Is(err, context.Canceled) {
			w.t.Errorf("a background task failed: %v", err)
		}
	})
}

func (w *fixture) view() *state.View { return w.source.Load() }

func (w *fixture) key(id string) *keyring.Key { return w.view().Keyring.Keys[id] }

func (w *fixture) node(j *joiner) *keyring.Node { return w.view().Keyring.Nodes[j.id()] }

// written returns the revision at which one record was last written. The view's revision cannot show this,
// because the leader's tasks keep writing other records.
func (w *fixture) written(path string) store.Revision {
	w.t.Helper()
	e, err := w.engine.Get(w.t.Context(), path)
	must.Do(w.t, err)
	return e.Revision
}

// pass advances the clock by d while all nodes, except those in without, keep reporting. It uses steps that
// are short enough that the leader does not expire a reporting node in between.
func (w *fixture) pass(d time.Duration, without ...*joiner) {
	for d > 0 {
		step := min(d, keyring.ExpireAfter/2)
		w.clock.advance(step)
		w.allNodesReport(without...)
		d -= step
	}
}

// settled waits until the leader has run all tasks that are due. It writes an expired revocation and waits
// for the leader to prune it. Pruning happens in the middle of a round, so this is done twice to cover
// every task.
func (w *fixture) settled() {
	w.t.Helper()
	const value = "is-over"
	for range 2 {
		w.write(state.PutRevocation(&keyring.Revocation{Kind: keyring.RevokeSession, Value: value,
			At: w.Clock.Confirmed(), ExpiresAt: w.Clock.Confirmed()}))
		waittest.Eventually(w.t, "the leader has pruned the marker revocation",
			func() bool { return w.view().Keyring.Revocations[keyring.RevokeSession][value] == nil })
	}
}

// allNodesReport makes every trusted node, except those in without, report that it serves the newest view.
func (w *fixture) allNodesReport(without ...*joiner) { w.allNodesReportOf(w.view(), without...) }

func (w *fixture) allNodesReportOf(v *state.View, without ...*joiner) {
	for id, n := range v.Keyring.Nodes {
		silent := !n.Trusted()
		for _, j := range without {
			silent = silent || j.id() == id
		}
		if !silent {
			w.Reports.Set(id, &iapmeshv1.NodeReport{Revision: state.RevisionProto(v.Revision), Features: n.Features})
		}
	}
}

// issue creates a provisioning key through the API.
func (w *fixture) issue(adjust func(*iapmeshv1.IssueKeyRequest)) keyring.ProvisioningSecret {
	w.t.Helper()
	secret, err := keyring.GenerateKey(w.pin, nil)
	must.Do(w.t, err)
	req := &iapmeshv1.IssueKeyRequest{PublicKey: secret.PublicKey(), Name: "key-" + secret.ID()[:8],
		Grants: []iapmeshv1.Role{iapmeshv1.Role_ROLE_PROXY}, MaxUses: proto.Uint32(0)}
	if adjust != nil {
		adjust(req)
	}
	_, _, err = w.Provision.IssueKey(w.t.Context(), "admin/ana", req)
	must.Do(w.t, err)
	return secret
}

// joiner is a joining node. Its keys stay the same across join attempts.
type joiner struct {
	t             testing.TB
	secret        keyring.ProvisioningSecret
	node, session ed25519.PrivateKey
	sealing       seal.SealingKey
	body          *iapmeshv1.JoinBody
	source        netip.Addr
}

func newJoiner(
	t testing.TB, secret keyring.ProvisioningSecret, name, region string, roles ...iapmeshv1.Role,
) *joiner {
	t.Helper()
	j := &joiner{t: t, secret: secret, node: newKey(t), session: newKey(t),
		source: netip.MustParseAddr("192.0.2.7")}
	var err error
	j.sealing, err = seal.GenerateSealingKey()
	must.Do(t, err)

	id := make([]byte, 16)
	rand.Read(id)
	if len(roles) == 0 {
		roles = []iapmeshv1.Role{iapmeshv1.Role_ROLE_PROXY}
	}
	j.body = &iapmeshv1.JoinBody{
		Version: 1, JoinId: id, KeyId: secret.ID(), SessionPublicKey: public(j.session),
		SealingPublicKey: j.sealing.PublicKey(),
		Name:             name, Region: region, Roles: roles, Addresses: &iapmeshv1.Addresses{Mesh: "127.0.0.1:9"},
	}
	j.body.Csr, err = keyring.NewCSR(j.node)
	must.Do(t, err)
	return j
}

func (j *joiner) id() string { return keyring.NodeID(public(j.node)) }

// attempt signs the body for a new connection.
func (j *joiner) attempt() provision.JoinAttempt {
	j.t.Helper()
	a := provision.JoinAttempt{Source: j.source}
	rand.Read(a.EKM[:])
	body, err := proto.Marshal(j.body)
	must.Do(j.t, err)
	a.Request = &iapmeshv1.JoinRequest{Body: body}

	for signer, s := range map[keyring.JoinSigner]struct {
		key  ed25519.PrivateKey
		into *[]byte
	}{
		keyring.SignerProvisioning: {j.secret.PrivateKey(), &a.Request.ProvisioningSignature},
		keyring.SignerNode:         {j.node, &a.Request.NodeSignature},
		keyring.SignerSession:      {j.session, &a.Request.SessionSignature},
	} {
		*s.into, err = keyring.SignJoin(signer, s.key, a.EKM, body)
		must.Do(j.t, err)
	}
	return a
}

// joined joins a new node and confirms the join.
func (w *fixture) joined(
	secret keyring.ProvisioningSecret, name, region string, roles ...iapmeshv1.Role,
) *joiner {
	w.t.Helper()
	j := newJoiner(w.t, secret, name, region, roles...)
	if _, err := w.Provision.Join(w.t.Context(), j.attempt()); err != nil {
		w.t.Fatal(err)
	}
	_, err := w.Provision.Confirm(w.t.Context(), j.id())
	must.Do(w.t, err)
	return j
}

// opens reports whether a node can decrypt the current key of a recipient group.
func (w *fixture) opens(j *joiner, group string) bool {
	a := w.view().Keyring.Groups[group]
	if a == nil {
		return false
	}
	_, err := seal.OpenRecipientGroup(*a, j.id(), j.sealing)
	return err == nil
}

func newKey(t testing.TB) ed25519.PrivateKey {
	t.Helper()
	_, k, err := ed25519.GenerateKey(nil)
	must.Do(t, err)
	return k
}

func public(k ed25519.PrivateKey) ed25519.PublicKey { return k.Public().(ed25519.PublicKey) }

// wantKind checks that err has the given kind and that its message contains says.
func wantKind(t testing.TB, what string, err error, kind fault.Kind, says string) {
	t.Helper()
	if !fault.Is(err, kind) || !strings.Contains(fmt.Sprint(err), says) {
		t.Errorf("%s: got error %v, want kind %v and a message that contains %q", what, err, kind, says)
	}
}

func after(a, b revision.Revision) bool { return b.Before(a) }
