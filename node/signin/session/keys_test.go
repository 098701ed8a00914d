package session_test

import (
	"bytes"
	"context"
	"crypto/ed25519"
	"encoding/base64"
	"errors"
	"log/slog"
	"maps"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/fileformat"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/signin/session"
	"github.com/iapmesh/iapmesh/node/state"
)

// leader is a fake leader that handles key announcements by applying the keyring's rules to the test mesh's
// records. It also implements session.KeyViews.
type leader struct {
	m             *mesh
	mu            sync.Mutex
	changed       chan struct{}
	down          error // if set, each announcement fails with this error; guarded by mu
	announceCalls int   // guarded by mu
}

func newLeader(m *mesh) *leader { return &leader{m: m, changed: make(chan struct{})} }

func (l *leader) Load() *state.View {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.m.view
}

func (l *leader) Changed() <-chan struct{} {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.changed
}

// commit changes records as the leader would.
func (l *leader) commit(change func(c *keyring.Contents)) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.commitLocked(change)
}

func (l *leader) commitLocked(change func(c *keyring.Contents)) {
	l.m.commit(change)
	close(l.changed)
	l.changed = make(chan struct{})
}

func (l *leader) AnnounceSigningKey(
	_ context.Context, kid string, pub ed25519.PublicKey, proof []byte,
) (revision.Revision, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.announceCalls++
	if l.down != nil {
		return revision.Revision{}, l.down
	}
	if !ed25519.Verify(pub, keyring.AnnouncementMessage("eu"), proof) {
		return revision.Revision{}, fault.New(fault.Unauthenticated, "proof")
	}

	record, err := keyring.AnnounceSessionKey(*l.m.records.Nodes["eu"], pub, l.m.records.SigningKeys, time.Now())
	if err != nil {
		return revision.Revision{}, err
	}
	if record.KID != kid {
		return revision.Revision{}, fault.New(fault.Invalid, "kid %s, want %s", kid, record.KID)
	}

	l.commitLocked(func(c *keyring.Contents) {
		record.Revision = l.m.at
		c.SigningKeys[kid] = &record
	})
	return l.m.at, nil
}

func (l *leader) announceCount() int {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.announceCalls
}

// kidsInState returns the IDs of eu's session keys that are in state s.
func (l *leader) kidsInState(s keyring.SigningState) []string {
	l.mu.Lock()
	defer l.mu.Unlock()
	var kids []string
	for kid, k := range l.m.records.SigningKeys {
		if k.Node == "eu" && k.State == s {
			kids = append(kids, kid)
		}
	}
	return kids
}

func (l *leader) promote(kid string) {
	l.commit(func(c *keyring.Contents) {
		changed, err := keyring.Promote(*c.SigningKeys[kid], c.SigningKeys, time.Now())
		if err != nil {
			l.m.t.Error(err)
		}
		for i := range changed {
			c.SigningKeys[changed[i].KID] = &changed[i]
		}
	})
}

// rotationFixture is a mesh in a synctest bubble whose node "eu" runs its session key rotation.
type rotationFixture struct {
	log bytes.Buffer // read it only after stop
	*leader
	dir  string
	keys *session.Keys
	stop func()
}

func startRotation(t *testing.T) *rotationFixture {
	m := newMesh(t)
	m.now = time.Now()
	for _, k := range m.records.SigningKeys {
		k.ActiveAt = m.now
	}

	r := &rotationFixture{leader: newLeader(m), dir: t.TempDir()}
	r.open(t)
	if err := r.keys.Add(m.private["eu"], m.records.SigningKeys[m.kid("eu")].Revision); err != nil {
		t.Fatal(err)
	}
	r.start(t)
	return r
}

func (r *rotationFixture) open(t *testing.T) {
	keys, err := session.OpenKeys(session.KeysConfig{Node: "eu", Dir: r.dir, Sealer: sealer{},
		Announcer: r.leader, Views: r.leader, Logger: slog.New(slog.NewTextHandler(&r.log, nil))})
	if err != nil {
		t.Fatal(err)
	}
	r.keys = keys
}

func (r *rotationFixture) start(t *testing.T) {
	ctx, cancel := context.WithCancel(context.Background())
	var wg sync.WaitGroup
	wg.Go(func() {
		if err := r.keys.Run(ctx); err != nil {
			t.Error(err)
		}
	})
	r.stop = func() { cancel(); wg.Wait() }
	synctest.Wait()
}

// signingKID returns the ID of the key that currently signs new sessions.
func (r *rotationFixture) signingKID(t *testing.T) string {
	t.Helper()
	_, s, err := session.NewMinter(r.keys, nil).Mint(r.Load(), session.Grant{Identity: ana()})
	if err != nil {
		t.Fatal(err)
	}
	return s.KID
}

func (r *rotationFixture) onDisk(t *testing.T) []string {
	t.Helper()
	files, err := filepath.Glob(filepath.Join(r.dir, "*"))
	if err != nil {
		t.Fatal(err)
	}
	for i, f := range files {
		files[i] = filepath.Base(f)
	}
	return files
}

// A new key is announced and then activated, while the old key only verifies and then retires. The node
// must be able to sign at all times, and no old private key may remain on disk.
func TestSessionKeyIsAnnouncedThenActivatedAndOldKeyDeleted(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := startRotation(t)
		defer func() { r.stop() }()
		first := r.signingKID(t)

		time.Sleep(24*time.Hour*9/10 - time.Second)
		if got := r.kidsInState(keyring.SigningAnnounced); len(got) != 0 {
			t.Fatalf("keys announced before 90%% of the rotation period = %v, want none", got)
		}

		time.Sleep(24 * time.Hour / 10)
		synctest.Wait()
		next := r.kidsInState(keyring.SigningAnnounced)
		if len(next) != 1 || r.signingKID(t) != first {
			t.Fatalf("announced keys %v, signing key %s; want one announced key, and the first key still signing",
				next, r.signingKID(t))
		}

		time.Sleep(time.Hour)
		if r.announceCount() != 1 {
			t.Errorf("announcements = %d, want 1 while the key awaits promotion", r.announceCount())
		}

		r.promote(next[0])
		synctest.Wait()
		if got := r.signingKID(t); got != next[0] {
			t.Errorf("signing key after the promotion = %s, want %s", got, next[0])
		}

		r.commit(func(c *keyring.Contents) {
			k := *c.SigningKeys[first]
			k.State = keyring.SigningRetired
			c.SigningKeys[first] = &k
		})
		synctest.Wait()
		if got := r.onDisk(t); len(got) != 1 || got[0] != next[0]+".key" {
			t.Errorf("files on disk after the old key retired = %v, want only the new key", got)
		}
	})
}

func TestRotationRequestOrRevocationTriggersNewKey(t *testing.T) {
	for name, change := range map[string]func(r *rotationFixture, k *keyring.SigningKey){
		"an operator's rotation": func(_ *rotationFixture, k *keyring.SigningKey) { k.RotateRequested = true },
		"a revoked key":          func(_ *rotationFixture, k *keyring.SigningKey) { k.State = keyring.SigningRevoked },
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				r := startRotation(t)
				defer func() { r.stop() }()
				first := r.signingKID(t)

				r.commit(func(c *keyring.Contents) {
					k := *c.SigningKeys[first]
					change(r, &k)
					c.SigningKeys[first] = &k
				})
				synctest.Wait()

				if got := append(r.kidsInState(keyring.SigningAnnounced), r.kidsInState(keyring.SigningActive)...); r.announceCount() != 1 {
					t.Errorf("announcements = %d, want 1; announced and active keys: %v", r.announceCount(), got)
				}
				r.signingKID(t) // the successor of a revoked key signs immediately
			})
		})
	}
}

// The node retries with the same key, even after a restart.
func TestKeyAnnouncementIsRetriedWhileLeaderIsDown(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := startRotation(t)
		defer func() { r.stop() }()
		first := r.signingKID(t)

		r.mu.Lock()
		r.down = errors.New("no leader")
		r.mu.Unlock()
		for r.announceCount() == 0 {
			time.Sleep(time.Minute)
		}

		time.Sleep(10 * time.Minute)
		files := r.onDisk(t)
		if n := r.announceCount(); len(files) != 2 || n < 5 || n > 60 {
			t.Fatalf("files on disk %v, %d announcements in ten minutes; want 2 files and 5 to 60 announcements", files, n)
		}

		r.stop()
		if log := r.log.String(); strings.Count(log, `level=INFO msg="cannot rotate`) != 1 ||
			!strings.Contains(log, `level=ERROR msg="cannot rotate`) {
			t.Errorf("want the first failure at INFO, and errors when it persists:\n%s", log)
		}

		r.open(t)
		r.mu.Lock()
		r.down = nil
		r.mu.Unlock()
		r.start(t)

		next := r.kidsInState(keyring.SigningAnnounced)
		if len(next) != 1 || len(r.onDisk(t)) != 2 || !bytes.Contains([]byte(files[0]+files[1]), []byte(next[0])) {
			t.Errorf("keys announced after the restart = %v, want exactly the pending key from the files %v", next, files)
		}
		if r.signingKID(t) != first {
			t.Error("the node signs with a key that is only announced, want the first key")
		}
	})
}

// If the state is restored from before the key existed, the node deletes the private key and announces a
// new one.
func TestKeyMissingFromStateIsReplaced(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := startRotation(t)
		defer func() { r.stop() }()
		first := r.signingKID(t)

		r.commit(func(c *keyring.Contents) { delete(c.SigningKeys, first) })
		synctest.Wait()

		active := r.kidsInState(keyring.SigningActive)
		if len(active) != 1 || active[0] == first || r.signingKID(t) != active[0] || len(r.onDisk(t)) != 1 {
			t.Errorf("active keys %v, files on disk %v; want one new key that signs, and only its file", active, r.onDisk(t))
		}
	})
}

func TestPrivateKeysAreSealedOnDisk(t *testing.T) {
	t.Parallel()
	m := newMesh(t)
	dir := filepath.Join(t.TempDir(), "session-keys")
	open := func(node string) (*session.Keys, error) {
		return session.OpenKeys(session.KeysConfig{Node: node, Dir: dir, Sealer: sealer{}})
	}

	keys, err := open("eu")
	if err != nil {
		t.Fatal(err)
	}
	for range 2 {
		if err := keys.Add(m.private["eu"], m.at); err != nil {
			t.Fatal(err)
		}
	}

	path := filepath.Join(dir, m.kid("eu")+".key")
	info, err := os.Stat(path)
	if err != nil || info.Mode().Perm() != 0o600 {
		t.Fatalf("key file: mode %v, error %v; want mode 0600", info.Mode(), err)
	}
	content, err := os.ReadFile(path)
	if err != nil || bytes.Contains(content, base64.StdEncoding.AppendEncode(nil, m.private["eu"].Seed())) ||
		bytes.Contains(content, []byte(`"version":1`)) {
		t.Error("the key file is unreadable or contains plaintext, want it sealed")
	}

	reopened, err := open("eu")
	if err != nil {
		t.Fatal(err)
	}
	if _, s, err := session.NewMinter(reopened, m.clock).Mint(m.view,
		session.Grant{Identity: ana()}); err != nil || s.KID != m.kid("eu") {
		t.Errorf("Mint after a restart: got error %v, want a session signed with the stored key", err)
	}

	if _, err := open("bill"); err == nil {
		t.Error("OpenKeys accepted another node's key file, want an error")
	}
	moved := filepath.Join(dir, m.kid("bill")+".key")
	if err := os.Rename(path, moved); err != nil {
		t.Fatal(err)
	}
	if _, err := open("eu"); err == nil {
		t.Error("OpenKeys accepted a key file that was renamed to another key ID, want an error")
	}

	if err := os.Remove(moved); err != nil {
		t.Fatal(err)
	}
	if err := os.WriteFile(filepath.Join(dir, ".new-1"), []byte("torn"), 0o600); err != nil {
		t.Fatal(err)
	}
	if _, err := open("eu"); err != nil {
		t.Errorf("OpenKeys with a partial file from a crash: got error %v, want none", err)
	}
	if left, err := os.ReadDir(dir); err != nil || len(left) != 0 {
		t.Errorf("files left = %v (error %v), want the partial file deleted", left, err)
	}
}

func TestKeyFileFromNewerVersionIsNotReportedAsDamaged(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	sealed, err := sealer{}.Seal([]byte(`{"version":2,"seed":{}}`), []byte("iapmesh/session-key/v1/eu/k"))
	if err != nil {
		t.Fatal(err)
	}
	if err := os.WriteFile(filepath.Join(dir, "k.key"), sealed, 0o600); err != nil {
		t.Fatal(err)
	}

	_, err = session.OpenKeys(session.KeysConfig{Node: "eu", Dir: dir, Sealer: sealer{}})
	if !errors.Is(err, fileformat.ErrNewer) || bytes.Contains([]byte(err.Error()), []byte("damaged")) {
		t.Errorf("OpenKeys: got error %v, want ErrNewer without the word \"damaged\"", err)
	}
}

func TestQuarantinedNodeAnnouncesNoKeys(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := startRotation(t)
		defer func() { r.stop() }()

		r.commit(func(c *keyring.Contents) {
			c.SigningKeys = maps.Clone(c.SigningKeys)
			n := *c.Nodes["eu"]
			n.State = keyring.NodeQuarantined
			c.Nodes["eu"] = &n
		})

		time.Sleep(48 * time.Hour)
		if r.announceCount() != 0 {
			t.Errorf("announcements by a quarantined node = %d, want 0", r.announceCount())
		}
	})
}
