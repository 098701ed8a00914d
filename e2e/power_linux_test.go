package e2e_test

import (
	"errors"
	"fmt"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"

	"github.com/iapmesh/iapmesh/dev"
	"github.com/iapmesh/iapmesh/e2e/internal/harness"
	"github.com/iapmesh/iapmesh/internal/atomicfile"
)

// TestPowerCutLosesOnlyUnsyncedFiles validates the power cut simulation that the other power cut tests rely
// on.
func TestPowerCutLosesOnlyUnsyncedFiles(t *testing.T) {
	t.Parallel()
	if !harness.WithOwnDisks(t) {
		return
	}

	// Any process on the machine can flush all disks with sync(2), so one attempt may not be enough.
	harness.Eventually(t, harness.DoneWithin, "a cut loses an unsynced file", func() error {
		disk := harness.NewDisk(t, t.TempDir())
		synced, unsynced := filepath.Join(disk.Dir, "synced"), filepath.Join(disk.Dir, "unsynced")
		if err := atomicfile.WriteNew(synced, []byte("kept"), 0o600); err != nil {
			t.Fatal(err)
		}
		harness.WriteFile(t, unsynced, "lost")

		disk.CutPower()

		if got := textOf(t, synced); got != "kept" {
			t.Fatalf("synced file after the power cut = %q, want \"kept\"", got)
		}
		if hidden, _ := filepath.Glob(filepath.Join(disk.Dir, ".*")); len(hidden) > 0 {
			t.Fatalf("hidden files after the power cut = %v, want no leftover temporary name for the synced file", hidden)
		}
		if got, _ := os.ReadFile(unsynced); string(got) == "lost" {
			return errors.New("the file has survived")
		}
		return nil
	})
}

func TestPowerCutsLoseNothingAcknowledgedWithRaft(t *testing.T) {
	t.Parallel()
	if !harness.WithOwnDisks(t) {
		return
	}

	s := startPowerStory(t, "")
	s.keepsAuditRecords()
	s.keepsLastCommit()
	s.keepsUnsyncedFilesOfKilledProcess()
	s.keepsSignedDenial()
	s.keepsRevocationsWhileStateIsUnwritable()
	s.recoversLastCommit()
}

func TestPowerCutKeepsCommittedBlockWithEtcd(t *testing.T) {
	t.Parallel()
	binary := program(t, "etcd", "debian")
	if !harness.WithOwnDisks(t) {
		return
	}

	const clients, peers = "http://127.0.0.1:2379", "http://127.0.0.1:2380" // fixed ports are safe in the test's own network namespace
	disk := harness.NewDisk(t, t.TempDir())
	start := func() (kill func()) {
		cmd := exec.Command(binary, "--data-dir="+disk.Dir, "--listen-client-urls="+clients,
			"--advertise-client-urls="+clients, "--listen-peer-urls="+peers,
			"--initial-advertise-peer-urls="+peers, "--initial-cluster=default="+peers)
		cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
		if err := cmd.Start(); err != nil {
			t.Fatal(err)
		}
		kill = sync.OnceFunc(func() { _, _ = cmd.Process.Kill(), cmd.Wait() })
		t.Cleanup(kill)
		return kill
	}

	kill := start()
	s := startPowerStory(t, "store: {engine: etcd, endpoints: ['"+clients+"']}\n")
	blocked := s.proxy.SignsIn()

	s.Run("revoke", "user", blocked.Subject, "--block", "--wait")
	kill()
	harness.CutPower(s.Nodes...)
	disk.CutPower()

	start()
	s.returnsRefusing(s.us, blocked)
}

// powerStory is a mesh whose nodes lose power.
type powerStory struct {
	*harness.MixedMesh
	aggregator, us, ap *harness.MixedNode // the control nodes
	proxy              *harness.MixedNode
	valid              harness.Member // a user who is never revoked
}

func startPowerStory(t *testing.T, controlConfig string) *powerStory {
	t.Helper()
	m := harness.StartMeshOnDisks(t, controlConfig)
	return &powerStory{MixedMesh: m, aggregator: m.Named("ctl-eu"), us: m.Named("ctl-us"), ap: m.Named("ctl-ap"),
		proxy: m.Named("px-us"), valid: m.Named("px-us").SignsIn()}
}

// keepsAuditRecords cuts the power of all nodes while they serve requests, and checks that every answered
// request is in the audit log.
func (s *powerStory) keepsAuditRecords() {
	var answered harness.Output // request IDs
	var count atomic.Int64
	var load sync.WaitGroup
	for _, n := range []*harness.MixedNode{s.aggregator, s.proxy} {
		client := dev.Client(s.ClientConfig(n.Dial))
		load.Go(func() {
			for range 1000 {
				a, err := s.sends(client, s.valid, http.MethodGet, "/")
				if err != nil {
					return
				}
				if a.Status == http.StatusOK {
					fmt.Fprintln(&answered, a.ID)
					count.Add(1)
				}
			}
		})
	}
	harness.Eventually(s.T, harness.LoadWithin, "at least 50 requests are served", func() error {
		if n := count.Load(); n < 50 {
			return fmt.Errorf("only %d were", n)
		}
		return nil
	})

	harness.CutPower(s.Nodes...)
	load.Wait()
	harness.PowerOn(s.Nodes...)

	harness.Eventually(s.T, harness.DoneWithin, "every answered request is in the audit log", func() error {
		records, err := s.Audit()
		if missing := harness.MissingRecords(records, strings.Fields(answered.String())); len(missing) > 0 {
			return errors.Join(err, fmt.Errorf("%d of %d are missing", len(missing), count.Load()))
		}
		return nil
	})
	s.VerifiesAuditLog()
	s.IsHealthy()
}

// keepsLastCommit checks that the leader, a follower and a proxy each still enforce the last block when
// they restart alone. The aggregator stays off from here on: its confirmation would cause another commit,
// whose log entry records that the block is committed.
func (s *powerStory) keepsLastCommit() {
	blocked, nodes := s.proxy.SignsIn(), []*harness.MixedNode{s.us, s.ap, s.proxy}
	harness.CutPower(s.aggregator)

	s.blocks(blocked, nodes...)
	harness.CutPower(nodes...)

	for _, n := range nodes {
		s.returnsRefusing(n, blocked)
		harness.CutPower(n)
	}
}

// keepsUnsyncedFilesOfKilledProcess starts nodes from files that are only in the page cache, as after a
// SIGKILL between a write and its sync. The nodes serve that state, so they must not lose it.
func (s *powerStory) keepsUnsyncedFilesOfKilledProcess() {
	for n, name := range map[*harness.MixedNode]string{s.us: "raft/applied", s.proxy: "replica/state"} {
		file := filepath.Join(n.Data, name)
		content, err := os.ReadFile(file)
		if err := errors.Join(err, os.Truncate(file, 0)); err != nil {
			s.T.Fatal(err)
		}
		n.Disk.Sync()
		harness.WriteFile(s.T, file, string(content))

		harness.PowerOn(n)
		harness.CutPower(n)

		if got, err := os.ReadFile(file); string(got) != string(content) {
			s.T.Fatalf("%s: %s has %d of %d bytes after the power cut (error %v), want it intact",
				n.Name, name, len(got), len(content), err)
		}
	}
}

// keepsSignedDenial blocks a user while all control nodes are off, and checks that the proxy still enforces
// the block after a power cut.
func (s *powerStory) keepsSignedDenial() {
	harness.PowerOn(s.proxy)
	blocked := s.proxy.SignsIn()

	s.blocksAtProxy(blocked)
	harness.CutPower(s.proxy)

	s.returnsRefusing(s.proxy, blocked)
}

// keepsRevocationsWhileStateIsUnwritable has the leader commit a signed denial and a queued sign-out. The proxy
// cannot save those commits, so it must keep its own records of them.
func (s *powerStory) keepsRevocationsWhileStateIsUnwritable() {
	blocked, signedOut := s.proxy.SignsIn(), s.proxy.SignsIn()
	s.blocksAtProxy(blocked)
	if _, err := s.sends(dev.Client(s.ClientConfig(s.proxy.Dial)), signedOut, http.MethodPost, "/.iapmesh/sign_out"); err != nil {
		s.T.Fatal(err)
	}
	// If the proxy could still save the age of its view, it would know after the restart that its stored state
	// is older than that view, and would serve nobody.
	state, age := filepath.Join(s.proxy.Data, "replica/state"), filepath.Join(s.proxy.Data, "freshness.json")
	chattr := func(change string) {
		if err := harness.Exec("chattr", change, state, age); err != nil {
			s.T.Fatal(err)
		}
	}

	chattr("+i")
	harness.PowerOn(s.us, s.ap)
	s.awaitRefusal(blocked, s.ap)
	s.awaitRefusal(signedOut, s.ap)
	s.blocks(s.us.SignsIn(), s.proxy) // once the proxy enforces this later commit, it has seen both revocations
	s.proxy.Disk.Sync()
	harness.CutPower(s.us, s.ap, s.proxy)
	chattr("-i")

	s.returnsRefusing(s.proxy, blocked, signedOut)
}

// recoversLastCommit rebuilds the control plane from one node, without help from the audit log or other nodes.
func (s *powerStory) recoversLastCommit() {
	harness.CutPower(s.proxy)
	harness.PowerOn(s.us, s.ap)
	blocked := s.us.SignsIn()

	s.blocks(blocked, s.us)
	harness.CutPower(s.us, s.ap)
	s.Run("recover", "--data-dir", s.us.Data, "--without-audit-log")
	s.us.Disk.CutPower()

	s.us.Start(s.us.Program)
	if err := harness.Contains(s.Run("get", "revocations"), blocked.Subject); err != nil {
		s.T.Errorf("the recovered mesh lacks the block: %v", err)
	}
}

// blocks commits a block, and waits until the given nodes enforce it. The command does not wait for nodes
// that are powered off, because another commit in the meantime would hide a missing sync.
func (s *powerStory) blocks(u harness.Member, nodes ...*harness.MixedNode) {
	s.T.Helper()
	harness.Says(&s.CommandLine, true, "committed", "revoke", "user", u.Subject, "--block", "--wait", "--wait-timeout=1ms")
	s.awaitRefusal(u, nodes...)
}

func (s *powerStory) blocksAtProxy(u harness.Member) {
	s.T.Helper()
	out, err := s.Try("revoke", "user", u.Subject, "--block", "--address", s.proxy.API)
	if exit, ok := errors.AsType[*exec.ExitError](err); !ok || exit.ExitCode() != 4 {
		s.T.Fatalf("revoke user --block without a leader: got error %v, want exit status 4 (not committed):\n%s", err, out)
	}
}

func (s *powerStory) awaitRefusal(u harness.Member, nodes ...*harness.MixedNode) {
	s.T.Helper()
	for _, n := range nodes {
		client := dev.Client(s.ClientConfig(n.Dial))
		harness.Eventually(s.T, harness.DoneWithin, n.Name+" refuses "+u.Email, func() error {
			_, err := u.Asks(client, http.MethodGet, "/", http.StatusUnauthorized)
			return err
		})
	}
}

// returnsRefusing starts a node, which must refuse the revoked users at once and serve the valid user.
func (s *powerStory) returnsRefusing(n *harness.MixedNode, revoked ...harness.Member) {
	s.T.Helper()
	harness.PowerOn(n)
	for _, u := range revoked {
		n.Answers(u, "/", http.StatusUnauthorized)
	}
	n.Answers(s.valid, "/", http.StatusOK)
}

func (s *powerStory) sends(c *http.Client, u harness.Member, method, path string) (harness.Answer, error) {
	r, err := http.NewRequestWithContext(s.T.Context(), method, "https://"+harness.MixedAppHost+path, nil)
	if err != nil {
		return harness.Answer{}, err
	}
	r.Header.Set("Sec-Fetch-Site", "same-origin")
	r.AddCookie(u.Cookie)

	response, err := c.Do(r)
	if err != nil {
		return harness.Answer{}, err
	}
	defer response.Body.Close()
	return harness.ReadAnswer(response)
}
