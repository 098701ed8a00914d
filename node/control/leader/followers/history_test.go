package followers_test

import (
	"crypto/ed25519"
	"encoding/hex"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/feature"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/signin/session"
	"github.com/iapmesh/iapmesh/node/state"
	"github.com/iapmesh/iapmesh/testkit/must"
)

var start = time.Date(2026, 11, 23, 12, 0, 0, 0, time.UTC)

// history simulates a mesh that changes at random, using the same lifecycle functions as the leader. A step
// that these functions reject changes nothing.
type history struct {
	t      *testing.T
	random *rand.Rand
	now    time.Time
	config *resource.Configuration

	commits [][]store.Entry // the commit at position i has the index i+1
	records records
	view    *state.View // the view of the full, unfiltered state
	proxies []*proxy
}

// records holds the full state or a follower's copy of it, by key.
type records map[string]store.Entry

func (r records) apply(e store.Entry) {
	r[e.Key] = e
	if e.Deleted {
		delete(r, e.Key)
	}
}

// proxy is a follower, together with its private session keys.
type proxy struct {
	id      string
	keys    *session.Keys
	copy    records
	applied int // the number of commits that the copy reflects
}

// plaintext is a session.Sealer that does not encrypt.
type plaintext struct{}

func (plaintext) Seal(data, _ []byte) ([]byte, error) { return data, nil }
func (plaintext) Open(data, _ []byte) ([]byte, error) { return data, nil }

func newHistory(t *testing.T, seed uint64) *history {
	const settings = "{kind: Settings, name: mesh, issuer: 'https://mesh.test', sign_in_host: auth.mesh.test}"
	h := &history{t: t, random: rand.New(rand.NewPCG(seed, 98)), now: start, records: records{},
		config: must.Get(resource.Compile(must.Get(resource.Parse("mesh.yaml", []byte(settings))), nil))}

	h.commit(state.PutMesh(keyring.Mesh{ID: "m-test", CreatedAt: start}))
	for range 3 {
		h.join()
	}
	return h
}

func (h *history) clock() time.Time { return h.now }

func (h *history) revision() store.Revision {
	return store.Revision{Epoch: 1, Index: uint64(len(h.commits))}
}

func (h *history) build(r records) *state.View {
	view := must.Get(state.Build(slices.Collect(maps.Values(r)), h.revision()))
	view.Config = h.config
	return view
}

func (h *history) commit(entries ...store.Entry) {
	h.commits = append(h.commits, entries)
	for i := range entries {
		entries[i].Revision = h.revision()
		h.records.apply(entries[i])
	}
	h.view = h.build(h.records)
}

func (h *history) newKey() (ed25519.PublicKey, ed25519.PrivateKey) {
	seed := make([]byte, ed25519.SeedSize)
	for i := range seed {
		seed[i] = byte(h.random.Uint32())
	}
	private := ed25519.NewKeyFromSeed(seed)
	return private.Public().(ed25519.PublicKey), private
}

func pick[T any](h *history, from ...T) T { return from[h.random.IntN(len(from))] }

func (h *history) anyNode() keyring.Node { return *h.view.Keyring.Nodes[pick(h, h.proxies...).id] }

// step makes one random change. The clock often does not advance, as happens within a batch of changes.
func (h *history) step() {
	h.now = h.now.Add(pick(h, 0, 0, time.Second, time.Second, time.Minute, 20*time.Minute))

	switch n := h.random.IntN(100); {
	case n < 6:
		h.join()
	case n < 26:
		h.announce()
	case n < 80:
		h.advanceSessionKey()
	case n < 84:
		h.changeSessionKey(func(k keyring.SigningKey) (keyring.SigningKey, error) {
			return keyring.RevokeSigningKey(k, "stolen", h.now)
		})
	case n < 87:
		h.changeSessionKey(func(k keyring.SigningKey) (keyring.SigningKey, error) {
			return keyring.StopSigning(k, h.now)
		})
	case n < 95:
		h.changeNode()
	case n < 98:
		h.rotateProvisioningKey()
	default:
		h.cascade()
	}
}

// join adds a proxy of a random release, under a new provisioning key or one that is in use.
func (h *history) join() {
	public, _ := h.newKey()
	key := must.Get(keyring.IssueKey(keyring.KeyRequest{PublicKey: public, Name: "edge",
		Grants: []keyring.Role{keyring.RoleProxy}, By: "ana", Now: h.now}))
	if len(h.proxies) > 0 && h.random.IntN(2) == 0 {
		key = *h.view.Keyring.Keys[h.anyNode().BoundKey]
	}

	public, _ = h.newKey()
	sessionPublic, sessionPrivate := h.newKey()
	node := must.Get(keyring.EnrolNode(key, keyring.EnrolRequest{
		JoinID: hex.EncodeToString(public[:16]), Name: fmt.Sprint("edge-", len(h.proxies)), Region: "eu-west",
		Roles: key.Grants, PublicKey: public, SealingPublicKey: make([]byte, 32), SessionPublicKey: sessionPublic,
		CertExpiresAt: h.now.Add(keyring.NodeCertLife), Now: h.now,
	}))
	node = must.Get(keyring.ConfirmNode(node, h.now))
	node.Features = feature.All().Of(pick(h, "0.2", "0.3", "0.4", "0.5", "0.6", "0.7"))
	first := must.Get(keyring.AnnounceSessionKey(node, sessionPublic, nil, h.now))
	h.commit(state.PutKey(&key), state.PutNode(&node), state.PutSigningKey(&first))

	keys := must.Get(session.OpenKeys(session.KeysConfig{Node: node.ID, Dir: h.t.TempDir(), Sealer: plaintext{},
		Now: h.clock}))
	must.Do(h.t, keys.Add(sessionPrivate, h.revision()))
	h.proxies = append(h.proxies, &proxy{id: node.ID, keys: keys})
}

func (h *history) announce() {
	p := pick(h, h.proxies...)
	public, private := h.newKey()
	known := h.view.Keyring
	key, err := keyring.AnnounceSessionKey(*known.Nodes[p.id], public, known.SigningKeys, h.now)
	if err == nil {
		h.commit(state.PutSigningKey(&key))
		must.Do(h.t, p.keys.Add(private, h.revision()))
	}
}

func (h *history) anySessionKey() (key keyring.SigningKey, found bool) {
	keys := h.view.Keyring.SigningKeysOf(h.anyNode().ID)
	if len(keys) == 0 {
		return key, false
	}
	return *pick(h, keys...), true
}

func (h *history) changeSessionKey(change func(keyring.SigningKey) (keyring.SigningKey, error)) {
	if key, found := h.anySessionKey(); found {
		if changed, err := change(key); err == nil {
			h.commit(state.PutSigningKey(&changed))
		}
	}
}

// advanceSessionKey takes a key to the next stage of a rotation.
func (h *history) advanceSessionKey() {
	key, _ := h.anySessionKey()
	switch key.State {
	case keyring.SigningAnnounced:
		var writes []store.Entry
		for _, changed := range must.Get(keyring.Promote(key, h.view.Keyring.SigningKeys, h.now)) {
			writes = append(writes, state.PutSigningKey(&changed))
		}
		h.commit(writes...)
	case keyring.SigningActive:
		h.commit(state.PutSigningKey(new(must.Get(keyring.RequestRotation(key)))))
	case keyring.SigningVerifyOnly:
		if retired, due := keyring.SweepSigningKey(key, key.StateSince, h.now); due {
			h.commit(state.PutSigningKey(&retired))
		}
	case keyring.SigningRetired:
		h.commit(state.PutSigningKey(new(must.Get(keyring.DestroySigningKey(key, h.now)))))
	case keyring.SigningDestroyed:
		h.commit(store.Entry{Key: state.SigningKeyPath(key.KID), Deleted: true})
	}
}

func (h *history) changeNode() {
	node := h.anyNode()
	var err error
	if node.State == keyring.NodeQuarantined {
		node, err = keyring.ReleaseNode(node, h.now)
	} else {
		change := pick(h, keyring.QuarantineNode, keyring.QuarantineNode, keyring.MarkNodeLeft,
			keyring.RevokeNode)
		node, err = change(node, "test", h.now)
	}

	if err == nil {
		h.commit(state.PutNode(&node))
	}
}

func (h *history) rotateProvisioningKey() {
	public, _ := h.newKey()
	old, next, err := keyring.RotateKey(*h.view.Keyring.Keys[h.anyNode().BoundKey],
		keyring.RotateRequest{SuccessorPublicKey: public, Grace: time.Hour, Now: h.now})
	if err != nil {
		return
	}

	h.commit(state.PutKey(&old), state.PutKey(&next))
	for _, node := range h.view.Keyring.NodesUnder(old.ID) {
		if bound, moved := keyring.FollowRotation(*node, &old, &next); moved {
			h.commit(state.PutNode(&bound))
		}
	}
}

func (h *history) cascade() {
	key := h.view.Keyring.Keys[h.anyNode().BoundKey]
	revoked, nodes, err := keyring.RevokeKey(*key, h.view.Keyring.NodesUnder(key.ID), keyring.RevokeRequest{
		Cascade: pick(h, keyring.CascadeQuarantine, keyring.CascadeKill), Now: h.now})
	if err != nil {
		return
	}

	writes := []store.Entry{state.PutKey(&revoked)}
	for _, node := range nodes {
		writes = append(writes, state.PutNode(&node))
	}
	h.commit(writes...)
}
