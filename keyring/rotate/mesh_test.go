package rotate_test

import (
	"bytes"
	"context"
	"crypto/ed25519"
	"encoding/base64"
	"encoding/hex"
	"encoding/json"
	"log/slog"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/iapmesh/iapmesh/internal/clock"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/keyring/rotate"
	"github.com/iapmesh/iapmesh/keyring/seal"
	"github.com/iapmesh/iapmesh/keyring/secretstore"
	"github.com/iapmesh/iapmesh/testkit/must"
)

const (
	period = 24 * time.Hour
	grace  = time.Hour
)

// testMesh runs a real rotator against a fake leader and a fake secret store. The leader applies the
// keyring's rules in memory, without a network.
type testMesh struct {
	clock   *clock.Clock            // if nil, the rotator starts its own clock
	failing func() []rotate.Failure // returns the failures of the most recently started rotator
	t       *testing.T
	dir     string
	sealer  *seal.Sealer
	node    keyring.Node
	log     logBuffer
	metrics *prometheus.Registry

	mu        sync.Mutex
	keys      *keyring.Snapshot // guarded by mu; replaced, never changed
	changed   chan struct{}     // guarded by mu
	fail      map[string]error  // the error to inject, by step; guarded by mu
	viewLags  bool              // if set, commits do not reach the rotator's view; guarded by mu
	committed *keyring.Snapshot // the leader's state; guarded by mu

	storedSecrets []string // the secrets in the secret store, newest last; guarded by mu
}

// logBuffer collects log output, and is safe for concurrent use.
type logBuffer struct {
	mu   sync.Mutex
	text bytes.Buffer // guarded by mu
}

func (l *logBuffer) Write(p []byte) (int, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.text.Write(p)
}

func (l *logBuffer) String() string {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.text.String()
}

func newTestMesh(t *testing.T) *testMesh {
	t.Helper()
	mesh := &testMesh{t: t, dir: t.TempDir(), changed: make(chan struct{}), fail: map[string]error{},
		metrics: prometheus.NewRegistry()}
	var err error
	mesh.sealer, err = seal.Create(t.Context(), mesh.dir, []string{seal.KeyFileURL(filepath.Join(mesh.dir, "seal.key"))})
	must.Do(t, err)

	authority, _, err := keyring.NewAuthority(nil, time.Now(), "mesh.test")
	must.Do(t, err)
	authority.State = keyring.AuthorityActive

	public, _, _ := ed25519.GenerateKey(nil)
	mesh.node = keyring.Node{ID: keyring.NodeID(public), Name: "rotator", State: keyring.NodeActive}

	first, err := keyring.GenerateKey(keyring.Pin(authority.Certificate), nil)
	must.Do(t, err)
	k, err := keyring.IssueKey(keyring.KeyRequest{PublicKey: first.PublicKey(), Name: "edge",
		Grants: []keyring.Role{keyring.RoleProxy}, TTL: 4 * period, Now: time.Now()})
	must.Do(t, err)
	k, err = keyring.ScheduleKey(k, keyring.Schedule{Every: period, Grace: grace, Rotator: mesh.node.ID}, &mesh.node)
	must.Do(t, err)

	mesh.keys = &keyring.Snapshot{Contents: keyring.Contents{
		Keys:        map[string]*keyring.Key{k.ID: &k},
		Authorities: map[string]*keyring.Authority{authority.Serial: &authority},
	}}
	mesh.committed = mesh.keys
	return mesh
}

// put commits keys on the leader, and updates the rotator's view unless it lags. The caller must hold mu.
func (mesh *testMesh) put(keys ...*keyring.Key) {
	next := *mesh.committed
	next.Keys = maps.Clone(next.Keys)
	for _, k := range keys {
		if k != nil {
			next.Keys[k.ID] = k
		}
	}
	mesh.committed = &next
	if !mesh.viewLags {
		mesh.publishView()
	}
}

func (mesh *testMesh) publishView() {
	mesh.keys = mesh.committed
	close(mesh.changed)
	mesh.changed = make(chan struct{})
}

// change applies f to the current key and commits the result, as an operator's command would.
func (mesh *testMesh) change(f func(k keyring.Key) (keyring.Key, error)) {
	mesh.t.Helper()
	mesh.mu.Lock()
	defer mesh.mu.Unlock()
	k, err := mesh.committed.FindKey("edge")
	must.Do(mesh.t, err)
	after, err := f(*k)
	must.Do(mesh.t, err)
	mesh.put(&after)
}

func (mesh *testMesh) setFail(step string, err error) {
	mesh.mu.Lock()
	defer mesh.mu.Unlock()
	mesh.fail[step] = err
}

func (mesh *testMesh) current() keyring.Key {
	mesh.mu.Lock()
	defer mesh.mu.Unlock()
	k, err := mesh.committed.FindKey("edge")
	must.Do(mesh.t, err)
	return *k
}

func (mesh *testMesh) proposals() (open, revoked int) {
	mesh.mu.Lock()
	defer mesh.mu.Unlock()
	for _, k := range mesh.committed.Keys {
		switch {
		case k.Proposed():
			open++
		case k.ProposedBy != "" && k.State == keyring.KeyRevoked:
			revoked++
		}
	}
	return open, revoked
}

// ProposeSuccessor implements the leader's side of the proposal step.
func (mesh *testMesh) ProposeSuccessor(_ context.Context, key string, public ed25519.PublicKey) error {
	mesh.mu.Lock()
	defer mesh.mu.Unlock()
	if err := mesh.fail["propose"]; err != nil {
		return err
	}

	next, replaced, err := keyring.ProposeSuccessor(*mesh.committed.Keys[key],
		keyring.ProposalRequest{SuccessorPublicKey: public, By: mesh.node, Open: mesh.committed.OpenProposal(key),
			Now: time.Now()})
	if err != nil {
		return err
	}

	mesh.put(&next, replaced)
	return mesh.fail["propose: lost answer"]
}

// CompleteRotation implements the leader's side of the completion step.
func (mesh *testMesh) CompleteRotation(_ context.Context, key, successor string) error {
	mesh.mu.Lock()
	defer mesh.mu.Unlock()
	if err := mesh.fail["complete"]; err != nil {
		return err
	}

	before, after, err := keyring.CompleteRotation(*mesh.committed.Keys[key], *mesh.committed.Keys[successor],
		keyring.CompletionRequest{By: mesh.node, Now: time.Now()})
	if err != nil {
		return err
	}

	mesh.put(&before, &after)
	return mesh.fail["complete: lost answer"]
}

// Put implements the secret store.
func (mesh *testMesh) Put(_ context.Context, secret keyring.ProvisioningSecret) error {
	mesh.mu.Lock()
	defer mesh.mu.Unlock()
	if err := mesh.fail["store"]; err != nil {
		return err
	}
	mesh.storedSecrets = append(mesh.storedSecrets, secret.String())
	return mesh.fail["store: lost answer"]
}

func (mesh *testMesh) stored() []string {
	mesh.mu.Lock()
	defer mesh.mu.Unlock()
	return slices.Clone(mesh.storedSecrets)
}

// start runs a rotator until the returned function is called.
func (mesh *testMesh) start() (stop func()) {
	mesh.t.Helper()
	var registry prometheus.Registerer
	if mesh.metrics != nil {
		registry = mesh.metrics
		mesh.metrics = nil
	}

	r, err := rotate.New(rotate.Config{
		Node: mesh.node.ID, Jobs: []rotate.Job{{Key: "edge", Kind: secretstore.KindFile, SecretStore: mesh}}, Leader: mesh,
		Sealer: mesh.sealer, Dir: filepath.Join(mesh.dir, "rotate"),
		Keyring:   func() *keyring.Snapshot { mesh.mu.Lock(); defer mesh.mu.Unlock(); return mesh.keys },
		Changed:   func() <-chan struct{} { mesh.mu.Lock(); defer mesh.mu.Unlock(); return mesh.changed },
		WriteFile: func(path string, data []byte) error { return os.WriteFile(path, data, 0o600) }, Now: time.Now,
		Logger: slog.New(slog.NewTextHandler(&mesh.log, nil)), Registerer: registry, Clock: mesh.clock,
	})
	must.Do(mesh.t, err)
	mesh.failing = r.Failing

	ctx, cancel := context.WithCancel(mesh.t.Context())
	ended := make(chan error, 1)
	go func() { ended <- r.Run(ctx) }()
	return func() {
		cancel()
		must.Do(mesh.t, <-ended)
	}
}

// onDisk returns the file names of the pending secrets on disk, and checks that each file is sealed.
func (mesh *testMesh) onDisk() []string {
	mesh.t.Helper()
	entries, err := os.ReadDir(filepath.Join(mesh.dir, "rotate"))
	must.Do(mesh.t, err)

	var names []string
	for _, e := range entries {
		data, err := os.ReadFile(filepath.Join(mesh.dir, "rotate", e.Name()))
		must.Do(mesh.t, err)
		mesh.checkSealed(e.Name(), data)
		names = append(names, e.Name())
	}
	return names
}

// checkSealed checks that data holds a secret that only the node's sealer can open. Neither the encoded
// secret nor its key material may appear in plaintext, and opening must fail with another sealer or another
// context.
func (mesh *testMesh) checkSealed(name string, data []byte) {
	mesh.t.Helper()
	context := []byte("iapmesh/rotate/v1/" + mesh.node.ID + "/" + strings.TrimSuffix(name, ".sealed"))
	opened, err := mesh.sealer.Open(data, context)
	must.Do(mesh.t, err)
	var e struct{ Secret string }
	must.Do(mesh.t, json.Unmarshal(opened, &e))
	secret, err := keyring.ParseSecret(e.Secret)
	must.Do(mesh.t, err)

	seed := secret.PrivateKey().Seed()
	for what, bytesOf := range map[string][]byte{
		"the prefix": []byte("iapk_"), "the body": []byte(e.Secret[len("iapk_")+17:]), "the seed": seed,
		"the seed in hex":    []byte(hex.EncodeToString(seed)),
		"the seed in base64": []byte(base64.RawStdEncoding.EncodeToString(seed)),
		"the public half":    secret.PublicKey(),
	} {
		if bytes.Contains(data, bytesOf) {
			mesh.t.Errorf("%s contains %s of the secret in plaintext", name, what)
		}
	}

	own := mesh.t.TempDir()
	otherSealer, err := seal.Create(mesh.t.Context(), own, []string{seal.KeyFileURL(filepath.Join(own, "seal.key"))})
	must.Do(mesh.t, err)
	if _, err := otherSealer.Open(data, context); err == nil {
		mesh.t.Errorf("%s can be opened with another sealer, want an error", name)
	}
	if _, err := mesh.sealer.Open(data, []byte("iapmesh/rotate/v1/"+mesh.node.ID+"/")); err == nil {
		mesh.t.Errorf("%s can be opened without its key ID in the context, want an error", name)
	}
}

// checkRotated checks that first was succeeded by the key that the secret store received last, and that no
// proposal, file or logged secret is left over.
func (mesh *testMesh) checkRotated(first keyring.Key) {
	mesh.t.Helper()
	mesh.mu.Lock()
	before := *mesh.committed.Keys[first.ID]
	mesh.mu.Unlock()

	after, kept := mesh.current(), mesh.stored()
	if before.State != keyring.KeyRetiring || before.Successor != after.ID || after.State != keyring.KeyActive {
		mesh.t.Fatalf("old key %s is %s and current key %s is %s; want the old key retiring, with the active key as its successor",
			before.ID, before.State, after.ID, after.State)
	}

	secret, err := keyring.ParseSecret(kept[len(kept)-1])
	if err != nil || secret.ID() != after.ID {
		mesh.t.Errorf("the secret store has key %s (parse error %v), want the active key %s", secret.ID(), err, after.ID)
	}

	if open, _ := mesh.proposals(); open != 0 {
		mesh.t.Errorf("open proposals after the rotation = %d, want 0", open)
	}
	if left := mesh.onDisk(); len(left) != 0 {
		mesh.t.Errorf("files on disk after the rotation = %v, want none", left)
	}

	for _, s := range kept {
		if _, body, _ := strings.Cut(strings.TrimPrefix(s, "iapk_"), "_"); strings.Contains(mesh.log.String(), body) {
			mesh.t.Error("the log contains a provisioning secret")
		}
	}
}
