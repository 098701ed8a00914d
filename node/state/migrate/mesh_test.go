package migrate_test

import (
	"context"
	"crypto/sha256"
	"crypto/x509"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"maps"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/verify"
	"github.com/iapmesh/iapmesh/cluster/profile"
	"github.com/iapmesh/iapmesh/cluster/raftstore"
	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/dev"
	"github.com/iapmesh/iapmesh/dev/ca"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node"
	"github.com/iapmesh/iapmesh/node/bootstrap"
	"github.com/iapmesh/iapmesh/node/control/restore/backup"
	"github.com/iapmesh/iapmesh/node/control/restore/snapshotfile"
	"github.com/iapmesh/iapmesh/node/signin/session"
	"github.com/iapmesh/iapmesh/node/state"
	"github.com/iapmesh/iapmesh/node/state/migrate"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
	"github.com/iapmesh/iapmesh/testkit/tier"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

// mesh runs the nodes of a sample in this process. They advertise the addresses that they had when the
// sample was made, but listen on free ports.
type mesh struct {
	*sample
	root    *ca.Authority
	configs map[string]node.Config
	stops   map[string]func() error
	// allStopped passes --all-nodes-stopped to the nodes of the sample, but not to p2, which joins later.
	allStopped bool
}

func newMesh(s *sample) *mesh {
	m := &mesh{sample: s, root: must.Get(ca.Open(s.path("tls"), "sample.test")), configs: map[string]node.Config{},
		stops: map[string]func() error{}, allStopped: s.format < floorSample}
	cert, key, err := m.root.WriteLeaf(s.path("tls"), "users", "app.sample.test", "preview.sample.test")
	check(s.t, err)

	next := nodetest.Addresses(s.t)
	for name, roles := range map[string][]string{"c1": {"control", "aggregator"}, "c2": {"control"},
		"c3": {"control"}, "p1": {"proxy"}, "p2": {"proxy"}} {
		c := node.DefaultConfig()
		c.Name, c.Region, c.Roles, c.DataDir, c.StopDelay = name, "eu", roles, s.path(name), 0
		c.Listen, c.Audit.SegmentBytes = node.Listen{Mesh: next(), Ops: next()}, 1<<20
		if port, ok := s.Ports[name]; ok {
			c.Advertise.Mesh = fmt.Sprint("127.0.0.1:", port)
		}
		if roles[0] == "control" {
			c.Store = s.store
		}
		if roles[0] == "proxy" {
			c.Listen.Proxy, c.TLS.Certificates = next(), []node.CertificateFiles{{CertFile: cert, KeyFile: key}}
			c.Join = node.Join{Addresses: []string{fmt.Sprint("127.0.0.1:", s.Ports["c1"])},
				Key: node.Credential{File: s.path("edge.key")}}
		}
		m.configs[name] = c
	}
	return m
}

func (m *mesh) dial(ctx context.Context, network, address string) (net.Conn, error) {
	for _, c := range m.configs {
		if address == c.Advertise.Mesh || address == c.Listen.Mesh {
			return new(net.Dialer).DialContext(ctx, network, c.Listen.Mesh)
		}
	}
	return nil, errors.New("no node is at " + address)
}

func (m *mesh) node(name string) *node.Node {
	logger := slog.New(slog.DiscardHandler)
	if os.Getenv("IAPMESH_TEST_LOG") != "" {
		logger = slog.New(slog.NewTextHandler(m.t.Output(), nil))
	}
	return must.Get(node.NewIn(m.t.Context(), m.configs[name], node.Env{Now: m.now, PassiveProbes: true, NetDial: m.dial, Logger: logger,
		AllNodesStopped: m.allStopped && name != "p2"}))
}

func (m *mesh) start(names ...string) {
	for _, name := range names {
		n, ended := m.node(name), make(chan error, 1)
		ctx, cancel := context.WithCancel(context.Background())
		go func() { ended <- n.Run(ctx) }()
		m.stops[name] = sync.OnceValue(func() error { cancel(); return <-ended })
		m.t.Cleanup(func() { m.stop(name) })
	}
}

func (m *mesh) stop(names ...string) {
	for _, name := range names {
		if err := m.stops[name](); err != nil {
			m.t.Errorf("node %s exited with an error: %v", name, err)
		}
	}
}

// answers requests a path on the application's host with one of the sample's sessions, and returns an error
// unless the status is want.
func (m *mesh) answers(proxy, session, path string, want int) error {
	req := must.Get(http.NewRequestWithContext(m.t.Context(), http.MethodGet, "https://app.sample.test"+path, nil))
	req.Header.Set("Cookie", "__Host-iapmesh_session="+m.Cookies[session])
	if err := m.responds(proxy, req, want); err != nil {
		return fmt.Errorf("%s: %w", session, err)
	}
	return nil
}

// responds sends a request to a proxy, and checks the response's status.
func (m *mesh) responds(proxy string, req *http.Request, want int) error {
	client := dev.Client(dev.Config{CA: m.root.Pool(), NoRedirects: true,
		Dial: func(ctx context.Context, network, _ string) (net.Conn, error) {
			return new(net.Dialer).DialContext(ctx, network, m.configs[proxy].Listen.Proxy)
		}})
	defer client.CloseIdleConnections()

	resp, err := client.Do(req)
	if err != nil {
		return err
	}
	defer resp.Body.Close()
	if resp.StatusCode != want {
		return fmt.Errorf("got %d for %s at %s, want %d", resp.StatusCode, req.URL, proxy, want)
	}
	return nil
}

// checkSessions checks that a proxy recognizes ana's cookie and applies the policy to her, and refuses bob.
func (m *mesh) checkSessions(proxy string) {
	m.t.Helper()
	waittest.NoError(m.t, "the proxy accepts ana's session", func() error {
		return errors.Join(m.answers(proxy, "ana", "/.iapmesh/user", http.StatusOK),
			m.answers(proxy, "ana", "/admin/", http.StatusForbidden))
	})
	check(m.t, m.answers(proxy, "bob", "/.iapmesh/user", http.StatusUnauthorized))
}

// checkSignInTime checks that a session still carries the time of its sign-in, which the sign-in host
// passes on.
func (s *sample) checkSignInTime() {
	s.t.Helper()
	entries, at := s.stored("c2")
	v := must.Get(state.Build(must.Get(migrate.Convert(entries, at, migrate.KeysOf(s.member("c2")))).Entries, at))
	verifier := session.NewVerifier(session.Config{Now: s.now})
	got, err := verifier.Identify(v, s.Cookies["ana-sign-in"])
	check(s.t, err)
	if s.Time.Sub(got.SignedInAt) > time.Hour || s.Time.Sub(got.CheckedAt) > time.Hour {
		s.t.Errorf("SignedInAt = %v, CheckedAt = %v; want both within an hour before the sample's time",
			got.SignedInAt, got.CheckedAt)
	}
}

// ask calls the named control nodes in turn with the sample's profile, until one call succeeds.
func (m *mesh) ask(what string, f profile.Func, names ...string) {
	m.t.Helper()
	m.askAs(m.profile(), what, f, names...)
}

func (m *mesh) askAs(p *profile.Profile, what string, f profile.Func, names ...string) {
	m.t.Helper()
	client := must.Get(p.Dial())
	defer client.Close()

	waittest.NoError(m.t, what, func() (errs error) {
		for _, name := range names {
			err := client.CallNode(m.t.Context(), "", m.configs[name].Listen.Mesh, f)
			if err == nil {
				return nil
			}
			errs = errors.Join(errs, err)
		}
		return errs
	})
}

// startAndCheck starts the sample's nodes and a new proxy, p2, and checks that they carry on where the
// sample's mesh stopped.
func (m *mesh) startAndCheck() {
	m.t.Helper()
	control := []string{"c1", "c2", "c3"}

	m.start("p1")
	m.checkSessions("p1") // no control node runs yet, so p1 uses its own copy of the state
	m.checkSignInTime()

	m.start(control...)
	m.ask("renew the administrator", m.renewAdmin, control...)
	m.start("p2")
	m.checkSessions("p2") // p2 has joined with the sample's key
	if m.format >= 5 {
		m.checkOutboxIsDelivered(control)
		m.checkAdminSessions()
		m.checkJobToken("job.jwt", http.StatusForbidden) // the token is valid, but no rule names its Service
	}
	if m.format >= 6 {
		m.checkEditorSession(control)
		m.checkJobToken("team-job.jwt", http.StatusUnauthorized) // its rule has admin_only
	}
	if m.format >= 7 {
		m.checkRetry(control)
		m.checkSnapshotTime(control)
		m.checkSignedRevocationIsCommitted()
	}

	m.checkAuditLog(control)
	m.checkHistory(control)
}

func TestNodesStartFromSampleDataDirectories(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	control := []string{"c1", "c2", "c3"}
	eachFormat(t, []string{"c1", "c2", "c3", "p1"}, func(t *testing.T, s *sample) {
		before, _ := s.stored("c2")
		snapshots := must.Get(filepath.Glob(s.path("c2/raft/snapshots/*/state.bin")))
		if len(snapshots) == 0 || migrate.Needed(before) != (s.format == 1) {
			t.Fatalf("the sample has %d Raft snapshots, and needs migration = %t; want at least one snapshot, and a migration only for format 1",
				len(snapshots), migrate.Needed(before))
		}

		m := newMesh(s)
		m.startAndCheck()
		if s.format == 1 {
			waittest.NoError(m.t, "a new Raft snapshot exists, which 0.1 cannot read", func() error {
				if slices.Equal(snapshots, must.Get(filepath.Glob(s.path("c2/raft/snapshots/*[0-9]/state.bin")))) {
					return errors.New("there is none")
				}
				return nil
			})
		}

		m.stop("p2", "p1", "c3", "c2", "c1")

		// The nodes stop at different revisions, but the records that the migration writes must be the same on
		// all of them.
		var first map[string]string
		for _, name := range control {
			entries, at := s.stored(name)
			s.checkMigratedState(entries, at, s.member(name))
			have := values(entries, state.PathManifest, state.PrefixBlob, state.PrefixPastManifest,
				state.PrefixAuthority, state.PrefixRevocation)
			if s.format >= 4 { // in older samples, member-keys makes the leader encrypt the secrets again
				maps.Copy(have, values(entries, state.PrefixSecret+"control/"))
			}
			if first == nil {
				first = have
			}
			if !maps.Equal(first, have) {
				t.Errorf("the migrated state of %s differs from the state of c1, want them equal", name)
			}
		}

		for key, value := range values(before, "") {
			converted := s.format == 1 && (key == state.PathManifest || strings.HasPrefix(key, state.PrefixBlob))
			if have, compared := first[key]; compared && !converted && have != value {
				t.Errorf("record %s was rewritten, want it unchanged", key)
			}
		}
	})
}

func values(entries []store.Entry, prefixes ...string) map[string]string {
	out := map[string]string{}
	for _, e := range entries {
		if slices.ContainsFunc(prefixes, func(p string) bool { return strings.HasPrefix(e.Key, p) }) {
			out[e.Key] = string(e.Value)
		}
	}
	return out
}

func (m *mesh) renewAdmin(ctx context.Context, conn grpc.ClientConnInterface, o ...grpc.CallOption) error {
	p := m.profile()
	resp, err := iapmeshv1.NewAdminServiceClient(conn).RenewAdmin(ctx,
		&iapmeshv1.RenewAdminRequest{Csr: must.Get(keyring.NewCSR(must.Get(p.PrivateKey())))}, o...)
	if err != nil {
		return err
	}
	return must.Get(x509.ParseCertificate(resp.Certificate)).CheckSignatureFrom(must.Get(p.OwnRoot()))
}

// checkAuditLog checks that old records are found, including one that the proxy had not shipped yet, and
// that all logs verify.
func (m *mesh) checkAuditLog(control []string) {
	m.t.Helper()
	want := []string{"revoke.user", "/spooled"}
	if m.format == 1 {
		want = append(want, "node.stand-down", "state.migrate")
	}
	if m.format < floorSample {
		want = append(want, "feature.enable")
	}
	if m.format >= 3 {
		want = append(want, "/packed")
	}

	var nodes []*iapmeshv1.Node
	m.ask("list the nodes", func(ctx context.Context, conn grpc.ClientConnInterface, o ...grpc.CallOption) error {
		resp, err := iapmeshv1.NewClusterServiceClient(conn).GetStatus(ctx, &iapmeshv1.GetStatusRequest{}, o...)
		nodes = nil
		for _, n := range resp.GetStatus().GetNodes() {
			nodes = append(nodes, n.Node)
		}
		return err
	}, control...)

	aggregator := nodes[slices.IndexFunc(nodes, func(n *iapmeshv1.Node) bool { return n.Name == "c1" })]
	m.ask("the audit log", func(ctx context.Context, conn grpc.ClientConnInterface, _ ...grpc.CallOption) error {
		client, missing := iapmeshv1.NewAuditServiceClient(conn), slices.Clone(want)
		stream, err := client.Query(ctx, &iapmeshv1.QueryRequest{})
		for err == nil {
			var resp *iapmeshv1.QueryResponse
			if resp, err = stream.Recv(); err == nil {
				r := must.Get(audit.Decode(resp.Record))
				missing = slices.DeleteFunc(missing, func(s string) bool { return s == r.Path || s == r.Detail["action"] })
			}
		}
		if len(missing) > 0 {
			return fmt.Errorf("no record of %v (%w)", missing, err)
		}
		return (&verify.Check{Nodes: nodes, Aggregators: []verify.Source{{Node: aggregator, Client: client}}}).Prove(ctx).Err
	}, "c1")
}

func (s *sample) sign(statement *keyring.RestorationStatement) ([]byte, error) {
	return backup.Sign(s.profile(), statement)
}

func TestSampleSnapshotFilesRestore(t *testing.T) {
	t.Parallel()
	eachFormat(t, nil, func(t *testing.T, s *sample) {
		snapshot, err := snapshotfile.Open(t.Context(), s.path("mesh.snapshot"), node.SealedDirectory("", nil, 0))
		check(t, err)
		if (len(snapshot.Notes) > 0) != (s.format == 1) {
			t.Errorf("snapshot notes = %q, want notes only for format 1", snapshot.Notes)
		}

		c := newMesh(s).configs["c2"]
		c.Name = "c9"
		_, err = bootstrap.Restore(t.Context(), bootstrap.RestoreConfig{Config: c, Snapshot: snapshot, Sign: s.sign,
			Now: s.now})
		check(t, err)

		entries, at := s.stored("c2")
		s.checkMigratedState(entries, at, s.member("c2"))
	})
}

func TestRecoverMigratesSampleDataDirectories(t *testing.T) {
	t.Parallel()
	eachFormat(t, []string{"c2"}, func(t *testing.T, s *sample) {
		c := bootstrap.RecoverConfig{Config: newMesh(s).configs["c2"], Sign: s.sign, Now: s.now}

		mark := filepath.Join(s.engine("c2").Dir, "catch-up")
		check(t, os.WriteFile(mark, []byte("1000000"), 0o600))
		if _, err := bootstrap.Recover(t.Context(), c); err == nil || !strings.Contains(err.Error(), mark) {
			t.Fatalf("Recover from a node that was stopped while catching up: got error %v, want one that names the catch-up file",
				err)
		}

		check(t, os.Remove(mark))
		_, err := bootstrap.Recover(t.Context(), c)
		check(t, err)

		entries, at := s.stored("c2")
		s.checkMigratedState(entries, at, s.member("c2"))
	})
}

func TestRefusedMigrationLeavesDataDirectoryUnchanged(t *testing.T) {
	t.Parallel()
	s := unpack(t, 1, "c2")
	entries, _ := s.stored("c2")
	entries = withResources(entries, cedar(`permit (principal, action == Action::"tcp", resource);`))

	engine := s.engine("c2")
	check(t, os.RemoveAll(engine.Dir))
	check(t, raftstore.RunAlone(t.Context(), engine, "127.0.0.1:1",
		func(ctx context.Context, r *raftstore.Store) error {
			_, err := r.Commit(ctx, store.Txn{Puts: entries})
			return err
		}))
	before := fileSums(t, s.path("c2"))

	err := newMesh(s).node("c2").Run(t.Context())
	if !errors.Is(err, migrate.ErrRefused) || !strings.Contains(err.Error(), `Action::"tcp"`) {
		t.Errorf("Run: got error %v, want ErrRefused that names Action::\"tcp\"", err)
	}
	if diff := cmp.Diff(before, fileSums(t, s.path("c2"))); diff != "" {
		t.Errorf("files changed (-before +after):\n%s", diff)
	}
}

func fileSums(t *testing.T, dir string) map[string]string {
	t.Helper()
	sums, files := map[string]string{}, os.DirFS(dir)
	check(t, fs.WalkDir(files, ".", func(name string, d fs.DirEntry, err error) error {
		if err == nil && !d.IsDir() {
			sums[name] = fmt.Sprintf("%x", sha256.Sum256(must.Get(fs.ReadFile(files, name))))
		}
		return err
	}))
	return sums
}
