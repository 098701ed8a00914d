package replica_test

import (
	"bufio"
	"bytes"
	"fmt"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/cluster/replica"
	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/testkit/txntest"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

const canary = "canary-7f3a91c2"

// populatedReplica returns the configuration of a replica that followed a few commits and stopped. It also
// returns the replica's state after each write, oldest first.
func populatedReplica(t *testing.T) (cfg replica.Config, states []string) {
	t.Helper()
	s := newStore(t)
	cfg = config(t.TempDir(), dial(t, serve(t, replica.ServerConfig{Reader: s})))
	r, stop := open(t, cfg)
	txntest.Wait(t, r, store.Revision{Epoch: 1})
	for i := range 8 {
		txntest.Wait(t, r, txntest.Commit(t, s, txntest.Put("k/"+canary, fmt.Sprint(i, canary), fmt.Sprint("n/", i), canary)))
		states = append(states, dump(t, r))
	}

	stop()
	cfg.Dial = dial(t).Dial
	return cfg, states
}

// readOffline opens a replica without a source, and returns its state.
func readOffline(t *testing.T, cfg replica.Config) (state string, revision store.Revision) {
	t.Helper()
	r, err := replica.Open(cfg)
	if err != nil {
		t.Fatal(err)
	}
	defer r.Close()

	if r.Revision().IsZero() {
		if _, err := r.Get(t.Context(), "k"); !fault.Is(err, fault.Unavailable) {
			t.Errorf("Get without a state: got error %v, want Unavailable", err)
		}
		return "", store.Revision{}
	}
	return dump(t, r), r.Revision()
}

func stateFile(cfg replica.Config) string { return filepath.Join(cfg.Dir, "state") }

// recordOffsets returns the offset of each record in a state file, followed by the end of the last record.
func recordOffsets(t *testing.T, b []byte) []int {
	t.Helper()
	u32 := func(at int) int { return int(b[at])<<24 | int(b[at+1])<<16 | int(b[at+2])<<8 | int(b[at+3]) }
	at := len("iapmesh replica 1\n")
	at += 4 + u32(at)
	starts := []int{at}
	for at < len(b) {
		at += 4 + u32(at)
		starts = append(starts, at)
	}
	return starts
}

func TestStateIsEncryptedOnDisk(t *testing.T) {
	t.Parallel()
	cfg, _ := populatedReplica(t)

	files := 0
	err := filepath.WalkDir(cfg.Dir, func(path string, d fs.DirEntry, err error) error {
		if err != nil || d.IsDir() {
			return err
		}
		files++
		if info, err := d.Info(); err != nil || info.Mode().Perm() != 0o600 {
			t.Errorf("mode of %s = %v, error %v; want 0600", path, info.Mode(), err)
		}
		content, err := os.ReadFile(path)
		if bytes.Contains(content, []byte(canary)) {
			t.Errorf("%s contains the canary in plain text, want it encrypted", path)
		}
		return err
	})

	if err != nil || files < 2 {
		t.Errorf("checked %d files with error %v, want at least 2 and no error", files, err)
	}
}

// No matter where the last write was cut short, all earlier writes must survive.
func TestPartialLastWriteIsDiscardedOnOpen(t *testing.T) {
	t.Parallel()
	cfg, states := populatedReplica(t)
	whole, err := os.ReadFile(stateFile(cfg))
	if err != nil {
		t.Fatal(err)
	}

	starts := recordOffsets(t, whole)
	last := starts[len(starts)-2]
	for _, cut := range []int{last + 1, last + 4, last + 20, len(whole) - 1} {
		rest := len(whole) - cut
		for name, tail := range map[string][]byte{"cut": nil, "zeros": make([]byte, rest),
			"garbage": bytes.Repeat([]byte{0xa5}, rest)} {
			if bytes.Equal(tail, whole[cut:]) {
				continue // encrypted bytes are random, so the tail may match the real data by chance
			}
			if err := os.WriteFile(stateFile(cfg), append(bytes.Clone(whole[:cut]), tail...), 0o600); err != nil {
				t.Fatal(err)
			}
			if got, _ := readOffline(t, cfg); got != states[len(states)-2] {
				t.Errorf("tail %s at byte %d of %d: state = %s, want %s", name, cut, len(whole), got, states[len(states)-2])
			}
		}
	}

	// The repaired file must open again with the same state.
	if got, _ := readOffline(t, cfg); got != states[len(states)-2] {
		t.Errorf("state after reopening = %s, want the state before the last write", got)
	}
}

// If a crash cannot explain the damage, the replica serves nothing from the file and fetches the state
// again.
func TestCorruptFileIsSetAsideAndRefetched(t *testing.T) {
	t.Parallel()
	for name, damage := range map[string]func(b []byte, starts []int) []byte{
		"a bit in the snapshot":    func(b []byte, s []int) []byte { b[s[0]+40] ^= 1; return b },
		"a bit in the middle":      func(b []byte, s []int) []byte { b[s[3]+40] ^= 1; return b },
		"a record left out":        func(b []byte, s []int) []byte { return append(b[:s[3]:s[3]], b[s[4]:]...) },
		"a record twice":           func(b []byte, s []int) []byte { return append(b[:s[4]:s[4]], b[s[3]:]...) },
		"another version":          func(b []byte, _ []int) []byte { b[16] ^= 1; return b },
		"cut within the snapshot":  func(b []byte, s []int) []byte { return b[:s[0]+10] },
		"cut after the sealed key": func(b []byte, s []int) []byte { return b[:s[0]] },
		"empty":                    func([]byte, []int) []byte { return nil },
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			cfg, _ := populatedReplica(t)
			b, err := os.ReadFile(stateFile(cfg))
			if err != nil {
				t.Fatal(err)
			}
			if err := os.WriteFile(stateFile(cfg), damage(bytes.Clone(b), recordOffsets(t, b)), 0o600); err != nil {
				t.Fatal(err)
			}

			if got, rev := readOffline(t, cfg); got != "" || !rev.IsZero() {
				t.Errorf("the corrupt file was served as %s at revision %v, want no state", got, rev)
			}
			if _, err := os.Stat(stateFile(cfg) + ".damaged"); err != nil {
				t.Errorf("the corrupt file was not set aside: %v", err)
			}

			s := newStore(t)
			rev := txntest.Commit(t, s, txntest.Put("k", "again"))
			cfg.Dial = dial(t, serve(t, replica.ServerConfig{Reader: s})).Dial
			r, stop := open(t, cfg)
			txntest.Wait(t, r, rev)

			want := dump(t, r)
			stop()
			if got, _ := readOffline(t, cfg); got != want {
				t.Errorf("persisted state after the refetch = %s, want %s", got, want)
			}
		})
	}
}

func TestStateFileOfAnotherMeshOrNodeIsRejectedAndKept(t *testing.T) {
	t.Parallel()
	original, states := populatedReplica(t)
	for name, change := range map[string]func(*replica.Config){
		"another seal": func(c *replica.Config) { c.Seal = newSeal("another") },
		"another mesh": func(c *replica.Config) { c.MeshID = "mesh-2" },
	} {
		cfg := original
		change(&cfg)
		if _, err := replica.Open(cfg); err == nil ||
			!strings.Contains(err.Error(), "belongs to another mesh, node or seal") {
			t.Errorf("%s: Open returned %v, want \"belongs to another mesh, node or seal\"", name, err)
		}
	}

	if got, _ := readOffline(t, original); got != states[len(states)-1] {
		t.Errorf("state with the original configuration = %s, want it unchanged", got)
	}
}

func TestSecondOpenOfSameDirectoryFails(t *testing.T) {
	t.Parallel()
	cfg, _ := populatedReplica(t)
	r, err := replica.Open(cfg)
	if err != nil {
		t.Fatal(err)
	}
	defer r.Close()
	if _, err := replica.Open(cfg); !fault.Is(err, fault.Conflict) {
		t.Errorf("second Open: got error %v, want Conflict", err)
	}
}

func TestStateFileIsCompacted(t *testing.T) {
	t.Parallel()
	s := newStore(t)
	cfg := config(t.TempDir(), dial(t, serve(t, replica.ServerConfig{Reader: s})))
	cfg.CompactBytes = 64 << 10
	r, stop := open(t, cfg)

	for i := range 100 {
		txntest.Wait(t, r, txntest.Commit(t, s, txntest.Put("k", strings.Repeat(fmt.Sprint(i%10), 4<<10))))
	}
	want := dump(t, r)
	stop()

	info, err := os.Stat(stateFile(cfg))
	if err != nil || info.Size() > 2*cfg.CompactBytes {
		t.Errorf("file size = %d bytes (error %v) after 400 KiB of changes to one key, want at most twice CompactBytes",
			info.Size(), err)
	}
	if got, _ := readOffline(t, cfg); got != want {
		t.Error("the state differs after compaction and restart")
	}
}

// A failing disk must not keep a revocation from being applied. The replica persists its state once the
// disk accepts writes again.
func TestStateIsServedFromMemoryIfDiskFails(t *testing.T) {
	t.Parallel()
	s := newStore(t)
	cfg := config(t.TempDir(), dial(t, serve(t, replica.ServerConfig{Reader: s})))
	cfg.CompactBytes = 1 // every write creates a new file
	blocked := filepath.Join(cfg.Dir, "state.new")
	if err := os.MkdirAll(blocked, 0o700); err != nil {
		t.Fatal(err)
	}

	r, stop := open(t, cfg)
	txntest.Wait(t, r, txntest.Commit(t, s, txntest.Put("revocation", "1")))

	if err := os.Remove(blocked); err != nil {
		t.Fatal(err)
	}
	waittest.Eventually(t, "the state file is written", func() bool { _, err := os.Stat(stateFile(cfg)); return err == nil })

	want := dump(t, r)
	stop()
	if got, _ := readOffline(t, cfg); got != want {
		t.Errorf("persisted state = %s, want %s", got, want)
	}
}

const childEnv = "IAPMESH_TEST_REPLICA"

// TestChild is the child process that TestServedStateSurvivesKillDuringWrites kills.
func TestChild(t *testing.T) {
	dir, addr, ok := strings.Cut(os.Getenv(childEnv), "|")
	if !ok {
		t.Skip("runs only as a child process of TestServedStateSurvivesKillDuringWrites")
	}
	cfg := config(dir, dial(t, &source{addr: addr}))
	cfg.CompactBytes = 20 << 10
	r, _ := open(t, cfg)
	for c, err := range r.Watch(t.Context(), store.Revision{}) {
		if err != nil {
			t.Fatal(err)
		}
		fmt.Printf("has %v\n", c.Revision)
	}
}

func TestServedStateSurvivesKillDuringWrites(t *testing.T) {
	t.Parallel()
	s := newStore(t)
	src := serve(t, replica.ServerConfig{Reader: s})
	cfg := config(t.TempDir(), dial(t))
	states := map[store.Revision]string{}

	for round := range 5 {
		child := exec.CommandContext(t.Context(), os.Args[0], "-test.run=^TestChild$")
		child.Env = append(os.Environ(), childEnv+"="+cfg.Dir+"|"+src.addr)
		out, err := child.StdoutPipe()
		if err != nil {
			t.Fatal(err)
		}
		if err := child.Start(); err != nil {
			t.Fatal(err)
		}

		var lastServed store.Revision
		lines := bufio.NewScanner(out)
		read := make(chan struct{})
		enough := make(chan struct{})
		go func() {
			defer close(read)
			for n := 0; lines.Scan(); n++ {
				fmt.Sscanf(lines.Text(), "has %d.%d", &lastServed.Epoch, &lastServed.Index)
				if n == 40+10*round {
					close(enough)
				}
			}
		}()

		for i, killed := 0, false; !killed; i++ {
			rev := txntest.Commit(t, s, txntest.Put(fmt.Sprint("k/", i%7), strings.Repeat(fmt.Sprint(i%10), 200)))
			states[rev] = dump(t, s)
			select {
			case <-enough:
				if err := child.Process.Kill(); err != nil {
					t.Fatal(err)
				}
				killed = true
			case <-read:
				t.Fatalf("round %d: the child exited before it was killed, after serving revision %v", round, lastServed)
			default:
			}
		}

		<-read
		_ = child.Wait()
		got, rev := readOffline(t, cfg)
		if rev.Before(lastServed) || got != states[rev] {
			t.Fatalf("round %d: state at %v after kill -9 = %.200s, want the source's state at a revision of at least %v",
				round, rev, got, lastServed)
		}
	}
}
