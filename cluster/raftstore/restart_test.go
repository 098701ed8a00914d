package raftstore_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"

	"github.com/hashicorp/raft"
	wal "github.com/hashicorp/raft-wal"

	"github.com/iapmesh/iapmesh/cluster/raftstore"
	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/testkit/txntest"
)

// crashCopy copies the files of m as they are now, which is what kill -9 would leave. It returns a
// configuration that uses the copy.
func crashCopy(t testing.TB, m *member) raftstore.Config {
	t.Helper()
	cfg := m.cfg
	cfg.Dir = filepath.Join(t.TempDir(), "copy")
	err := filepath.WalkDir(m.cfg.Dir, func(path string, d fs.DirEntry, err error) error {
		if err != nil {
			return err
		}
		to := filepath.Join(cfg.Dir, strings.TrimPrefix(path, m.cfg.Dir))
		if d.IsDir() {
			return os.MkdirAll(to, 0o700)
		}
		content, err := os.ReadFile(path)
		if err != nil {
			return err
		}
		// A log segment has 64 MiB and is nearly all zeros, so write it as a sparse file.
		err = os.WriteFile(to, trimZeros(content), 0o600)
		return errors.Join(err, os.Truncate(to, int64(len(content))))
	})
	if err != nil {
		t.Fatalf("copy data directory: %v", err)
	}
	return cfg
}

// trimZeros removes trailing zeros. It works in blocks, because going byte by byte takes a second per
// segment under the race detector.
func trimZeros(b []byte) []byte {
	zeros := make([]byte, 64<<10)
	for bytes.HasSuffix(b, zeros) {
		b = b[:len(b)-len(zeros)]
	}
	return bytes.TrimRight(b, "\x00")
}

func dump(t testing.TB, s store.Reader) string {
	t.Helper()
	entries, at, err := s.List(t.Context(), "")
	if err != nil {
		t.Fatalf("list: %v", err)
	}
	var b strings.Builder
	fmt.Fprintln(&b, at)
	for _, e := range entries {
		fmt.Fprintf(&b, "%s=%s@%v\n", e.Key, e.Value, e.Revision)
	}
	return b.String()
}

func TestEveryCommitSurvivesKill9WithoutQuorum(t *testing.T) {
	t.Parallel()
	g := newGroup(t, 3, nil)
	leader := g.leader()
	for i := range 10 {
		rev := txntest.Commit(t, leader, txntest.Put(fmt.Sprint("key/", i%4), fmt.Sprint(i)))
		for _, m := range g.members {
			txntest.Wait(t, m, rev)
		}
	}

	want := dump(t, leader)
	var copies []raftstore.Config
	for _, m := range g.members {
		copies = append(copies, crashCopy(t, m))
	}
	if err := g.end(); err != nil {
		t.Errorf("stopping the group failed: %v", err)
	}

	for i, cfg := range copies {
		alone := g.start(cfg, g.members[i].addr)
		if got := dump(t, alone); got != want {
			t.Errorf("state of %s, restarted alone after kill -9:\n%s\nwant\n%s", cfg.NodeID, got, want)
		}
		if _, err := alone.Commit(t.Context(), txntest.Put("k", "v")); !fault.Is(err, fault.Unavailable) {
			t.Errorf("Commit at %s without a quorum: got error %v, want Unavailable", cfg.NodeID, err)
		}
		alone.end(t)
	}

	// Restarted together, the members resume with their previous state and membership.
	for i, cfg := range copies {
		g.members[i] = g.start(cfg, g.members[i].addr)
	}
	leader = g.elect(g.members...)
	rev := txntest.Commit(t, leader, txntest.Put("after", "all"))

	for _, m := range g.members {
		txntest.Wait(t, m, rev)
		if dump(t, m) != dump(t, leader) {
			t.Errorf("the state of %s differs from the leader's after the restart", m.cfg.NodeID)
		}
		if servers, err := m.Servers(); err != nil || len(servers) != 3 {
			t.Errorf("Servers() at %s = %v, %v; want 3 members", m.cfg.NodeID, servers, err)
		}
	}
}

func TestLongLogWithoutSnapshotIsReplayed(t *testing.T) {
	t.Parallel()
	g := newGroup(t, 1, func(_ int, c *raftstore.Config) { c.SnapshotThreshold = 1 << 40 })
	m := g.members[0]
	const writers, each = 96, 100 // more than 8192 entries, beyond which Raft's own restore blocks

	var wg sync.WaitGroup
	for w := range writers {
		wg.Go(func() {
			for i := range each {
				if _, err := m.Commit(t.Context(), txntest.Put(fmt.Sprint("w/", w), fmt.Sprint(i))); err != nil {
					t.Errorf("Commit failed: %v", err)
					return
				}
			}
		})
	}
	wg.Wait()

	want := dump(t, m)
	cfg := crashCopy(t, m)
	m.end(t)
	again := g.start(cfg, m.addr)
	if got := dump(t, again); got != want {
		t.Error("the state after a restart differs from the state before")
	}

	g.members[0] = again
	txntest.Commit(t, g.elect(g.members...), txntest.Put("k", "v"))
}

func TestRestartRestoresSnapshotAndLaterLog(t *testing.T) {
	t.Parallel()
	g := newGroup(t, 1, func(_ int, c *raftstore.Config) { c.TrailingLogs = 4 })
	m := g.members[0]
	big := strings.Repeat("v", 100<<10) // makes the snapshot span several chunks
	for i := range 30 {
		txntest.Commit(t, m, txntest.Put(fmt.Sprint("key/", i%7), fmt.Sprint(i, big)))
		if i == 10 || i == 20 {
			if err := m.Snapshot(t.Context()); err != nil {
				t.Fatal(err)
			}
		}
	}

	want := dump(t, m)
	cfg := crashCopy(t, m)
	m.end(t)
	m = g.start(cfg, m.addr)
	g.members[0] = m
	if got := dump(t, m); got != want {
		t.Error("the state after a restart differs from the state before")
	}

	txntest.Commit(t, g.elect(g.members...), txntest.Put("k", "v"))
	want = dump(t, m)
	m.end(t)
	if got := dump(t, g.start(cfg, m.addr)); got != want {
		t.Error("the state after a second restart differs from the state before")
	}
}

func TestSecondOpenOfSameDirectoryFails(t *testing.T) {
	t.Parallel()
	g := newGroup(t, 1, nil)
	_, err := g.tryStart(g.members[0].cfg, "")
	if !fault.Is(err, fault.Conflict) {
		t.Errorf("opening a second store in the same directory: got error %v, want Conflict", err)
	}
}

func TestStoreServesReadsButRejectsCommitsBeforeRun(t *testing.T) {
	t.Parallel()
	g := newGroup(t, 1, nil)
	m := g.members[0]
	txntest.Commit(t, m, txntest.Put("k", "v"))
	m.end(t)

	trans, err := g.net.listen("")
	if err != nil {
		t.Fatal(err)
	}
	cfg := m.cfg
	cfg.Transport = trans
	s, err := raftstore.Open(cfg)
	if err != nil {
		t.Fatal(err)
	}

	if got := value(t, s, "k"); got != "v" {
		t.Errorf("k before Run = %q, want \"v\"", got)
	}
	if _, err := s.Commit(t.Context(), txntest.Put("k", "w")); !fault.Is(err, fault.Unavailable) {
		t.Errorf("Commit before Run: got error %v, want Unavailable", err)
	}

	ctx, cancel := context.WithTimeout(t.Context(), patience)
	defer cancel()
	ended := make(chan error, 1)
	go func() { ended <- s.RunAsLeader(ctx, nil) }()
	if err := s.Close(); err != nil {
		t.Errorf("Close before Run failed: %v", err)
	}
	if err := <-ended; !fault.Is(err, fault.Unavailable) {
		t.Errorf("RunAsLeader on a closed store: got error %v, want Unavailable", err)
	}
}

// populateAndStop fills the first member's directory with a log and a snapshot, and stops the member. It
// returns the configuration and the state that the member served.
func populateAndStop(t *testing.T, g *group, canary string) (raftstore.Config, string) {
	t.Helper()
	m := g.members[0]
	for i := range 20 {
		txntest.Commit(t, m, txntest.Put(fmt.Sprint(canary, "-key/", i), fmt.Sprint(canary, "-value ", i)))
		if i == 12 {
			if err := m.Snapshot(t.Context()); err != nil {
				t.Fatal(err)
			}
		}
	}

	want := dump(t, m)
	m.end(t)
	return m.cfg, want
}

func TestStateIsEncryptedOnDisk(t *testing.T) {
	t.Parallel()
	const canary = "canary-5d1f"
	g := newGroup(t, 1, func(_ int, c *raftstore.Config) { c.TrailingLogs = 4 })
	cfg, _ := populateAndStop(t, g, canary)

	files := 0
	search := func() (found []string) {
		err := filepath.WalkDir(cfg.Dir, func(path string, d fs.DirEntry, err error) error {
			if err != nil || d.IsDir() {
				return err
			}
			files++
			content, err := os.ReadFile(path)
			if strings.Contains(string(content), canary) {
				found = append(found, path)
			}
			return err
		})
		if err != nil {
			t.Fatal(err)
		}
		return found
	}

	if found := search(); len(found) > 0 || files < 5 {
		t.Errorf("searched %d files and found the plain-text canary in %v, want at least 5 files and no match",
			files, found)
	}

	// Check that the search does find a plain-text canary.
	if err := os.WriteFile(filepath.Join(cfg.Dir, "plain"), []byte("…"+canary+"-value…"), 0o600); err != nil {
		t.Fatal(err)
	}
	if found := search(); len(found) != 1 {
		t.Errorf("the search found the canary in %v, want exactly the planted file", found)
	}
}

func TestOpenRejectsModifiedFile(t *testing.T) {
	t.Parallel()
	g := newGroup(t, 1, func(_ int, c *raftstore.Config) { c.TrailingLogs = 4 })
	original, _ := populateAndStop(t, g, "k")
	flip := func(at int) func([]byte) []byte {
		return func(b []byte) []byte { b[(at+len(b))%len(b)] ^= 1; return b }
	}
	replace := func(old, new string) func([]byte) []byte {
		return func(b []byte) []byte { return []byte(strings.Replace(string(b), old, new, 1)) }
	}

	for name, tc := range map[string]struct {
		glob   string
		change func([]byte) []byte // nil removes the file
	}{
		"store key":               {"store.key", flip(20)},
		"store key gone":          {"store.key", nil},
		"snapshot content":        {"snapshots/*/state.bin", flip(-40)},
		"snapshot header":         {"snapshots/*/state.bin", flip(3)},
		"snapshot cut":            {"snapshots/*/state.bin", func(b []byte) []byte { return b[:len(b)/2] }},
		"snapshot gone":           {"snapshots", nil},
		"snapshot unreadable":     {"snapshots/*/meta.json", func([]byte) []byte { return nil }},
		"snapshot's members":      {"snapshots/*/meta.json", replace("node-0", "node-9")},
		"log entry":               {"wal/*.wal", func(b []byte) []byte { b[len(trimZeros(b))*3/4] ^= 1; return b }},
		"log gone":                {"wal/*.wal", nil},
		"log with its index gone": {"wal", nil},
		"mark":                    {"applied", func(b []byte) []byte { b[5] ^= 1; b[64+5] ^= 1; return b }},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			cfg := crashCopy(t, &member{cfg: original})
			paths, err := filepath.Glob(filepath.Join(cfg.Dir, tc.glob))
			if err != nil || len(paths) == 0 {
				t.Fatalf("no file matches %s: %v", tc.glob, err)
			}

			for _, path := range paths {
				if tc.change == nil {
					if err := os.RemoveAll(path); err != nil {
						t.Fatal(err)
					}
					continue
				}
				content, err := os.ReadFile(path)
				if err != nil {
					t.Fatal(err)
				}
				if err := os.WriteFile(path, tc.change(content), 0o600); err != nil {
					t.Fatal(err)
				}
			}

			m, err := g.tryStart(cfg, "")
			if err == nil {
				t.Fatalf("Open accepted the modified files, want an error; state:\n%s", dump(t, m))
			}
			t.Logf("Open failed as expected: %v", err)
		})
	}

	t.Run("entries exchanged", func(t *testing.T) {
		t.Parallel()
		cfg := crashCopy(t, &member{cfg: original})
		log, err := wal.Open(filepath.Join(cfg.Dir, "wal"))
		if err != nil {
			t.Fatal(err)
		}
		last, err := log.LastIndex()
		if err != nil {
			t.Fatal(err)
		}

		first := last - 3
		var entries []*raft.Log
		for i := first; i <= last; i++ {
			var l raft.Log
			if err := log.GetLog(i, &l); err != nil {
				t.Fatal(err)
			}
			entries = append(entries, &l)
		}

		entries[1].Data, entries[2].Data = entries[2].Data, entries[1].Data
		if err := errors.Join(log.DeleteRange(first, last), log.StoreLogs(entries), log.Close()); err != nil {
			t.Fatal(err)
		}
		if m, err := g.tryStart(cfg, ""); err == nil {
			t.Fatalf("Open accepted a log with swapped entries, want an error; state:\n%s", dump(t, m))
		}
	})

	t.Run("another seal", func(t *testing.T) {
		t.Parallel()
		cfg := crashCopy(t, &member{cfg: original})
		cfg.Seal = newSeal()
		if _, err := g.tryStart(cfg, ""); err == nil {
			t.Error("Open succeeded with another seal, want an error")
		}
	})

	t.Run("another node", func(t *testing.T) {
		t.Parallel()
		cfg := crashCopy(t, &member{cfg: original})
		cfg.NodeID = "node-9"
		if _, err := g.tryStart(cfg, ""); err == nil {
			t.Error("Open succeeded with another node ID, want an error")
		}
	})
}

// Changing any byte of the log must give either an error or exactly the same state, because some bytes
// carry no information.
func TestLogCorruptionNeverAltersState(t *testing.T) {
	t.Parallel()
	g := newGroup(t, 1, func(_ int, c *raftstore.Config) { c.TrailingLogs = 4 })
	original, want := populateAndStop(t, g, "k")

	paths, err := filepath.Glob(filepath.Join(original.Dir, "wal", "*.wal"))
	if err != nil || len(paths) != 1 {
		t.Fatalf("log segments = %v, error %v; want exactly one", paths, err)
	}
	content, err := os.ReadFile(paths[0])
	if err != nil {
		t.Fatal(err)
	}
	info, err := os.Stat(paths[0])
	if err != nil {
		t.Fatal(err)
	}

	end := len(trimZeros(content))
	content = content[:end]
	refused := 0
	for at := 0; at < end; at += 97 {
		cfg := crashCopy(t, &member{cfg: original})
		changed := append([]byte{}, content...)
		changed[at] ^= 0x10
		path := filepath.Join(cfg.Dir, "wal", filepath.Base(paths[0]))
		if err := errors.Join(os.WriteFile(path, changed, 0o600), os.Truncate(path, info.Size())); err != nil {
			t.Fatal(err)
		}

		m, err := g.tryStart(cfg, "")
		if err != nil {
			refused++
			continue
		}
		if got := dump(t, m); got != want {
			t.Errorf("with byte %d of %d changed, Open succeeded with a different state:\n%s", at, end, got)
		}
		m.end(t)
	}

	if refused == 0 {
		t.Errorf("Open accepted every change in %d bytes of the log, want some refused", end)
	}
}
