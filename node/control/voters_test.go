package control_test

import (
	"cmp"
	"context"
	"iter"
	"log/slog"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control"
	"github.com/iapmesh/iapmesh/node/control/rollout"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

// fakeVoters is an in-memory Raft configuration that records removals and leadership transfers. The real
// Raft store in these tests has no other process that could vote.
type fakeVoters struct {
	demotes bool // if false, a demotion never takes effect, so that a test can add voters one by one

	mu        sync.Mutex
	members   map[string]rollout.Voter // guarded by mu
	removed   []string                 // IDs of the servers that the leader removed; guarded by mu
	transfers []string                 // IDs of the servers that leadership was transferred to; guarded by mu
}

func (e *fakeVoters) Servers(context.Context) ([]rollout.Voter, error) {
	e.mu.Lock()
	defer e.mu.Unlock()
	return slices.SortedFunc(maps.Values(e.members),
		func(a, b rollout.Voter) int { return cmp.Compare(a.ID, b.ID) }), nil
}

func (e *fakeVoters) set(id, address string, voter bool) error {
	e.mu.Lock()
	defer e.mu.Unlock()
	e.members[id] = rollout.Voter{ID: id, Address: address, Voter: voter}
	return nil
}

// AddNonvoter does not demote an existing voter, just like Raft.
func (e *fakeVoters) AddNonvoter(_ context.Context, id, address string) error {
	e.mu.Lock()
	defer e.mu.Unlock()
	e.members[id] = rollout.Voter{ID: id, Address: address, Voter: e.members[id].Voter}
	return nil
}

func (e *fakeVoters) AddVoter(_ context.Context, id, address string) error {
	return e.set(id, address, true)
}

func (e *fakeVoters) DemoteVoter(_ context.Context, id string) error {
	if !e.demotes {
		return nil
	}
	return e.set(id, e.get(id).Address, false)
}

func (e *fakeVoters) RemoveServer(_ context.Context, id string) error {
	e.mu.Lock()
	defer e.mu.Unlock()
	delete(e.members, id)
	e.removed = append(e.removed, id)
	return nil
}

func (e *fakeVoters) removedServers() []string {
	e.mu.Lock()
	defer e.mu.Unlock()
	return slices.Clone(e.removed)
}

func (e *fakeVoters) TransferLeadershipTo(_ context.Context, id, _ string) error {
	e.mu.Lock()
	defer e.mu.Unlock()
	e.transfers = append(e.transfers, id)
	return nil
}

// votes reports whether a node is in the Raft configuration, and whether it is a voter.
func (e *fakeVoters) votes(j *joiner) (member, voter bool) {
	e.mu.Lock()
	defer e.mu.Unlock()
	v, ok := e.members[j.id()]
	return ok, v.Voter
}

func TestControlNodesArePromotedOnlyWhenStableAndVoterCountStaysOdd(t *testing.T) {
	t.Parallel()
	w := newFixture(t)
	e := &fakeVoters{members: map[string]rollout.Voter{}}
	must.Do(t, e.set(w.firstNode.id(), "127.0.0.1:1", true))
	w.configure(func(c *control.Config) { c.Voters = e })
	w.start()

	second := w.joined(w.boot, "control-2", "us-east", iapmeshv1.Role_ROLE_CONTROL)
	waittest.Eventually(w.t, "the second control node is a Raft member", func() bool { m, _ := e.votes(second); return m })
	w.allNodesReport()
	w.settled() // the leader has now seen the node report
	w.clock.advance(10 * time.Second)

	third := w.joined(w.boot, "control-3", "ap-south", iapmeshv1.Role_ROLE_CONTROL)
	waittest.Eventually(w.t, "the third control node is a Raft member", func() bool { m, _ := e.votes(third); return m })
	w.allNodesReport()
	w.settled()
	if _, voter := e.votes(second); voter {
		t.Error("the second control node was promoted alone, want it to wait: two voters are less available than one")
	}

	both := func() bool { _, a := e.votes(second); _, b := e.votes(third); return a && b }
	waittest.Eventually(w.t, "both new control nodes are voters", func() bool {
		w.clock.advance(100 * time.Millisecond)
		w.allNodesReport()
		return both()
	})

	// One of three active voters can be revoked, which also removes it from Raft. Revoking a second one would
	// lose the quorum.
	must.Do(t, errOf3(w.Provision.Revoke(t.Context(), "admin/ana",
		&iapmeshv1.RevokeRequest{Target: iapmeshv1.RevokeTarget_REVOKE_TARGET_NODE, Value: "control-2"})))
	waittest.Eventually(w.t, "the revoked node is removed from Raft", func() bool { m, _ := e.votes(second); return !m })
	_, _, err := w.Provision.Revoke(t.Context(), "admin/ana",
		&iapmeshv1.RevokeRequest{Target: iapmeshv1.RevokeTarget_REVOKE_TARGET_NODE, Value: "control-3"})
	wantKind(t, "revoke one of two", err, fault.Unavailable, "two voters until one is demoted")
}

// The waiting period before a promotion starts again whenever the candidate stops reporting.
func TestFlappingControlNodeIsNotPromoted(t *testing.T) {
	t.Parallel()
	w := newFixture(t)
	e := &fakeVoters{members: map[string]rollout.Voter{}}
	must.Do(t, e.set(w.firstNode.id(), "127.0.0.1:1", true))
	w.configure(func(c *control.Config) { c.Voters = e })
	w.start()

	a, b := w.joined(w.boot, "control-2", "us-east", iapmeshv1.Role_ROLE_CONTROL), w.joined(w.boot, "control-3",
		"ap-south", iapmeshv1.Role_ROLE_CONTROL)
	waittest.Eventually(w.t, "both new control nodes are Raft members", func() bool { m, _ := e.votes(a); n, _ := e.votes(b); return m && n })

	for range 5 {
		w.allNodesReport()
		w.settled()                                       // the leader sees the nodes report
		w.clock.advance(keyring.LiveWithin + time.Second) // then they stop reporting until they are no longer live
		w.settled()
	}

	if _, voter := e.votes(a); voter {
		t.Error("a control node that keeps going silent was promoted, want it to stay a non-voter")
	}
}

// laggingStore is a store whose watch delivers the initial state and then blocks until resume is closed.
type laggingStore struct {
	*hookedStore
	resume chan struct{}
	synced atomic.Bool // whether Sync was called
}

func (b *laggingStore) Watch(ctx context.Context, after store.Revision) iter.Seq2[store.Change, error] {
	return func(yield func(store.Change, error) bool) {
		first := true
		for change, err := range b.hookedStore.Watch(ctx, after) {
			if !first {
				select {
				case <-b.resume:
				case <-ctx.Done():
				}
			}
			if first = false; !yield(change, err) {
				return
			}
		}
	}
}

func (b *laggingStore) Sync(ctx context.Context) (store.Revision, error) {
	b.synced.Store(true)
	return b.hookedStore.Sync(ctx)
}

// A new leader's view may not yet include nodes that are already in the Raft configuration. The leader must
// not remove them.
func TestNewLeaderWithStaleViewRemovesNoVoter(t *testing.T) {
	t.Parallel()
	w := newFixture(t)
	e := &fakeVoters{members: map[string]rollout.Voter{}}
	must.Do(t, e.set(w.firstNode.id(), "127.0.0.1:1", true))
	w.configure(func(c *control.Config) { c.Voters = e })

	config := w.config
	late := &laggingStore{hookedStore: w.engine, resume: make(chan struct{})}
	config.Store, config.Source = late, state.NewSource(late, slog.New(slog.DiscardHandler))
	w.run(config.Source.Run)
	waittest.Eventually(w.t, "the lagging view is loaded", func() bool { return config.Source.Load() != nil })

	stop := w.lead(w.Controller)
	j := w.joined(w.boot, "control-2", "us-east", iapmeshv1.Role_ROLE_CONTROL)
	waittest.Eventually(w.t, "the second control node is a Raft member", func() bool { member, _ := e.votes(j); return member })
	stop()

	w.Controller = control.New(config)
	defer w.lead(w.Controller)()
	waittest.Eventually(w.t, "the new leader has synced its store or removed a server",
		func() bool { return late.synced.Load() || len(e.removedServers()) > 0 })

	close(late.resume)
	w.settled()
	if out := e.removedServers(); len(out) != 0 {
		t.Errorf("the new leader removed the servers %v, want none removed", out)
	}
}
