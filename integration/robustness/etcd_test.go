package robustness_test

import (
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/etcdtest"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
	"github.com/iapmesh/iapmesh/testkit/tier"
)

// etcdServer is a single-member etcd cluster that can be backed up and restored.
type etcdServer struct {
	t       testing.TB
	dir     string
	server  etcdtest.Server
	address atomic.Pointer[string] // changes at each start

	backup      string // a copy of dir; empty if there is none
	backupAt    int    // index of the step that took the backup
	backupEpoch uint64
}

func startEtcd(t testing.TB) *etcdServer {
	e := &etcdServer{t: t, dir: filepath.Join(t.TempDir(), "etcd")}
	e.start()
	t.Cleanup(func() { e.server.Stop() })
	return e
}

func (e *etcdServer) start() {
	e.server = etcdtest.Start(withoutCleanup{e.t}, etcdtest.Config{Dir: e.dir})
	e.address.Store(new(e.server.Address))
}

// withoutCleanup keeps a restarted etcd running until the nodes have stopped.
type withoutCleanup struct{ testing.TB }

func (withoutCleanup) Cleanup(func()) {}

// copyEtcd stops etcd, replaces the directory to with a copy of from, and starts etcd again.
func (c *cluster) copyEtcd(from, to string) {
	for _, m := range c.controls {
		m.etcd.setCut(true) // otherwise etcd would wait for its clients when it closes
	}
	c.etcd.server.Stop()

	c.must(os.RemoveAll(to))
	c.must(os.CopyFS(to, os.DirFS(from)))

	c.etcd.start()
	for _, m := range c.controls {
		m.etcd.setCut(m.cut)
	}
}

// saveEtcd takes a backup of etcd, together with the snapshot that the model's other restores use.
func (c *cluster) saveEtcd([]string) error {
	if c.etcd == nil {
		return errNotApplicable
	}
	if err := c.snapshot(nil); err != nil {
		return err
	}

	e := c.etcd
	e.backup, e.backupAt, e.backupEpoch = e.dir+".backup", c.model.now, c.epoch
	c.copyEtcd(e.dir, e.backup)
	c.leader()
	return nil
}

// restoreEtcd restores etcd's backup while the nodes keep running. Every revocation that a reachable
// control node enforces must stay in force, even while the mesh recovers.
//
// The step does not apply after a restore of the mesh, or while a control node is partitioned: that node
// would later reapply revocations that have been lifted since, as the runbook warns.
func (c *cluster) restoreEtcd([]string) error { return c.restoreEtcdAfter(func() {}) }

// restoreEtcdAfter is like restoreEtcd, but first calls outage while no control node can reach etcd.
func (c *cluster) restoreEtcdAfter(outage func()) error {
	e := c.etcd
	if e == nil || e.backup == "" || e.backupAt != c.backup.at || e.backupEpoch != c.epoch ||
		slices.ContainsFunc(c.controls, func(m *machine) bool { return m.cut }) {
		return errNotApplicable
	}

	// Block a marker user. When that block reappears, the recovery is complete.
	marker := fmt.Sprintf("dev/marker-%d-%d", c.epoch, c.model.now)
	if _, err := c.revoke(&iapmeshv1.RevokeRequest{Target: iapmeshv1.RevokeTarget_REVOKE_TARGET_USER,
		Value: marker, Block: true}, marker); err != nil {
		return err
	}

	var witnesses []string
	for _, m := range c.reachableControls() {
		witnesses = append(witnesses, m.nodeName())
	}
	c.loseState(witnesses)

	for _, m := range c.controls {
		m.etcd.setCut(true)
	}
	outage()
	c.copyEtcd(e.backup, e.dir)

	recovered := make(chan struct{})
	var probing sync.WaitGroup
	var admitted []probe
	probes := slices.DeleteFunc(c.probes(c.model.filter(isBearerToken)), func(p probe) bool {
		return p.credential.revokedAt(p.machine.nodeName()) == nil
	})
	probing.Go(func() { admitted = c.probeUntil(recovered, probes) })
	stop := sync.OnceFunc(func() {
		close(recovered)
		probing.Wait()
	})
	defer stop()

	c.awaitRecoveryOf(marker)
	stop()
	for _, p := range admitted {
		c.t.Fatalf("safety: revoked %s was accepted while the mesh recovered from an etcd restore, want it refused", p)
	}

	e.backupEpoch = c.epoch
	c.checkSafety(c.model.credentials)
	return nil
}

// probeUntil repeats probes until done is closed, and returns the first that succeed.
func (c *cluster) probeUntil(done <-chan struct{}, probes []probe) []probe {
	for {
		select {
		case <-done:
			return nil
		case <-time.After(20 * time.Millisecond):
		}

		results := c.run(slices.Clone(probes), probeTimeout)
		if admitted := slices.DeleteFunc(results, func(p probe) bool { return p.err != nil }); len(admitted) > 0 {
			return admitted
		}
	}
}

// awaitRecoveryOf waits until the mesh lists a user's lost block, and all nodes have the restored state.
func (c *cluster) awaitRecoveryOf(subject string) {
	c.eventually("safety", func() error {
		resp, err := call(c, iapmeshv1.HistoryServiceClient.GetLostCommits, &iapmeshv1.GetLostCommitsRequest{})
		if err == nil && !slices.ContainsFunc(resp.Lost.GetDenials(), func(d *iapmeshv1.Denial) bool {
			return d.Value == subject && d.Problem == ""
		}) {
			err = fmt.Errorf("the block of %s is not recovered", subject)
		}
		return err
	})

	revision := c.status().Revision
	c.epoch = revision.Epoch
	c.awaitRollout(&iapmeshv1.Rollout{Revision: revision})
}

// addEtcdRestores inserts one backup and restore of etcd for every thirty steps.
func (s *sequence) addEtcdRestores(random *rand.Rand) {
	if s.engine != "etcd" {
		return
	}

	for range len(s.steps) / 30 {
		save := random.IntN(len(s.steps))
		s.steps = slices.Insert(s.steps, min(save+1+random.IntN(20), len(s.steps)), "restore-etcd")
		s.steps = slices.Insert(s.steps, save, "save-etcd")
	}
}

func TestEtcdRestoreKeepsRevocationsInForce(t *testing.T) {
	t.Parallel()
	tier.LongWithoutRace(t)

	for name, text := range map[string]string{
		"users, without the audit log": "etcd 1; sign-in p1 b1 ana; sign-in c1 b2 bob; crash log; save-etcd; " +
			"block ana; revoke-session b2; block-device; revoke-admin; restore-etcd; revoke-key ci keep; restore-etcd",
		"nodes and keys": "etcd 3; join p2; sign-in p1 b1 ana; sign-in p2 b2 bob; save-etcd; change-leader; " +
			"quarantine p1; revoke-signing-keys p2; suspend-key ci; revoke-key edge keep; restore-etcd",
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			playEveryStep(t, text)
		})
	}
}

// Without a running control node or an aggregator, nothing can recover the block, so status must warn. Once
// the aggregator returns, the block must be in force and be listed.
func TestEtcdRestoreIsReportedAfterRestart(t *testing.T) {
	t.Parallel()
	tier.LongWithoutRace(t)

	backedOff := &logWatch{pattern: regexp.MustCompile(` region=c1 .* retry_in=6\.4s`)}
	c := startCluster(withNodeLog{t, backedOff}, parseSequence(t, "etcd 1; crash log"), nodetest.Patience)
	defer c.stop()

	c.model.now++ // the mesh starts with a snapshot of step 0
	c.must(c.crash([]string{"log"}))
	c.must(c.saveEtcd(nil))
	blocked := mustCall(c, iapmeshv1.RevocationServiceClient.Revoke,
		&iapmeshv1.RevokeRequest{Target: iapmeshv1.RevokeTarget_REVOKE_TARGET_USER, Value: "dev/eve", Block: true})

	control := c.controls[0]
	c.must(control.TryStop())
	c.copyEtcd(c.etcd.backup, c.etcd.dir)
	backedOff.seen.Store(false)
	control.Start()

	c.eventually("status warns that commits may be lost", func() error {
		if !slices.ContainsFunc(c.status().Warnings, func(w *iapmeshv1.Warning) bool {
			return strings.HasPrefix(w.Text, "commits may be lost")
		}) {
			return errors.New("there is no such warning")
		}
		return nil
	})

	// The leader then queries the aggregator before the block's record arrives.
	c.mesh.Eventually("the control node retries its upload only rarely", backedOff.seen.Load)
	c.must(c.restart([]string{aggregator}))
	c.awaitRecoveryOf("dev/eve")

	lost := read(c, iapmeshv1.HistoryServiceClient.GetLostCommits, &iapmeshv1.GetLostCommitsRequest{}).Lost
	if lost.After == nil || !state.RevisionOf(lost.After).Before(state.RevisionOf(blocked.Rollout.Revision)) {
		t.Errorf("lost commits begin after revision %v, want a revision before the block at %v",
			lost.After, blocked.Rollout.Revision)
	}
}

// relay forwards one control node's connections to etcd, so that a partition can cut them, too.
type relay struct {
	address string

	mu    sync.Mutex
	cut   bool
	conns []net.Conn
}

func startRelay(t testing.TB, target *etcdServer) *relay {
	listener, err := new(net.ListenConfig).Listen(t.Context(), "tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatalf("listen for etcd clients: %v", err)
	}
	r := &relay{address: listener.Addr().String()}

	var running sync.WaitGroup
	running.Go(func() {
		for {
			client, err := listener.Accept()
			if err != nil {
				return
			}
			running.Go(func() { r.forward(client, *target.address.Load()) })
		}
	})

	t.Cleanup(func() {
		listener.Close()
		r.setCut(true)
		running.Wait()
	})
	return r
}

func (r *relay) forward(client net.Conn, target string) {
	defer client.Close()
	server, err := net.Dial("tcp", target)
	if err != nil {
		return
	}
	defer server.Close()

	r.mu.Lock()
	cut := r.cut
	r.conns = append(r.conns, client)
	r.mu.Unlock()
	if cut {
		return
	}

	// Either direction ends with an error when the connection is cut.
	go func() { _, _ = io.Copy(client, server) }()
	_, _ = io.Copy(server, client)
}

func (r *relay) setCut(cut bool) {
	r.mu.Lock()
	defer r.mu.Unlock()

	r.cut = cut
	if cut {
		for _, conn := range r.conns {
			conn.Close()
		}
		r.conns = nil
	}
}
