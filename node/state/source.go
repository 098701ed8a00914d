package state

import (
	"context"
	"fmt"
	"iter"
	"log/slog"
	"maps"
	"sync"
	"sync/atomic"
	"time"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/resource"
)

// watcher is what a Source needs of the store.
type watcher interface {
	Watch(ctx context.Context, after store.Revision) iter.Seq2[store.Change, error]
}

// Source follows a store and publishes a View for each change. Run must run; Load, Wait and Changed are for
// everybody.
type Source struct {
	store     watcher
	logger    *slog.Logger
	onView    []func(*View)
	view      atomic.Pointer[View]
	served    atomic.Pointer[revision.Revision]
	inForce   atomic.Pointer[revision.Revision]
	mu        sync.Mutex
	changed   chan struct{} // closed and replaced at each view; guarded by mu
	suspended *Problem      // nil: it is not; guarded by mu

	retained []*[]keyring.Denial // see Retain; guarded by mu

	expected atomic.Pointer[resource.Configuration]

	publishing sync.Mutex // held while a view is published
	followed   *View      // the newest, as the store has it; guarded by publishing
	// Of a later epoch than the views that are followed; guarded by publishing.
	announced *keyring.Restoration
	override  *MembershipStatus // nil: every node has the status of its record; guarded by publishing
	// What administrators refuse and the mesh has not committed; guarded by publishing.
	denied []*keyring.SignedDenial

	introduced []*keyring.Node   // see Introduce; guarded by publishing
	adopted    *keyring.Snapshot // see AdoptRevocations; guarded by publishing
}

// MembershipStatus is the status of a node as a control node has told it. A node that was evicted while it
// was away can follow nobody, so that it cannot read this in its record. See docs/decisions/0021.
type MembershipStatus struct {
	Node   string // its id
	State  keyring.NodeState
	Reason string
	Since  time.Time
	Epoch  uint64 // of the node's view at that time: after a restore, the record counts. 0: it had no view
	// Revision is the node's StateRevision; zero if it is not known.
	Revision revision.Revision `json:",omitzero"`
	// ReceivedAt is when this process learned it.
	ReceivedAt time.Time `json:"-"`
}

// NewSource makes a Source. onView are called in order, one at a time, with each view just after Load returns
// it.
func NewSource(s watcher, logger *slog.Logger, onView ...func(*View)) *Source {
	return &Source{store: s, logger: logger, onView: onView, changed: make(chan struct{})}
}

// Expect hands over a configuration that is about to be committed, so that it need not be compiled again. The
// store still decides what is in force: a configuration that does not come has no effect.
func (s *Source) Expect(c *resource.Configuration) { s.expected.Store(c) }

// Load returns the newest view; nil before the first.
func (s *Source) Load() *View { return s.view.Load() }

// Revision is the newest view's; zero before the first.
func (s *Source) Revision() revision.Revision {
	if v := s.Load(); v != nil {
		return v.Revision
	}
	return revision.Revision{}
}

// Served is the revision of the newest view that was applied to everything, what is open included: onView has
// returned for it.
func (s *Source) Served() revision.Revision {
	if r := s.served.Load(); r != nil {
		return *r
	}
	return revision.Revision{}
}

// InForce is the last served revision that this program understood: what a node acknowledges. It is zero if
// there was none since the start.
func (s *Source) InForce() revision.Revision {
	if r := s.inForce.Load(); r != nil {
		return *r
	}
	return revision.Revision{}
}

// Changed returns a channel that closes when the next view is served. Take it before Load.
func (s *Source) Changed() <-chan struct{} {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.changed
}

// Wait returns the first view for which ok holds.
func (s *Source) Wait(ctx context.Context, ok func(*View) bool) (*View, error) {
	for {
		changed := s.Changed()
		if v := s.Load(); v != nil && ok(v) {
			return v, nil
		}
		select {
		case <-changed:
		case <-ctx.Done():
			return nil, fmt.Errorf("wait for a view: %w", context.Cause(ctx))
		}
	}
}

// WaitRevision returns a view that includes at.
func (s *Source) WaitRevision(ctx context.Context, at revision.Revision) (*View, error) {
	return s.Wait(ctx, func(v *View) bool { return !v.Revision.Before(at) })
}

// Problem says why the newest view is not in force; empty while it is.
func (s *Source) Problem() string {
	if v := s.Load(); v != nil && v.Problem != nil && v.Problem.Cause != CauseDisk {
		return v.Problem.Err.Error()
	}
	return ""
}

// Run follows the store until ctx ends, the store closes, or the state has a newer format.
func (s *Source) Run(ctx context.Context) error {
	b := builder{expected: &s.expected}
	for change, err := range s.store.Watch(ctx, store.Revision{}) {
		if err != nil {
			if ctx.Err() != nil {
				return nil
			}
			return fmt.Errorf("follow the state: %w", err)
		}
		v := b.apply(change)
		if b.formatErr != nil {
			return b.formatErr
		}
		for _, err := range b.takeProblems() {
			s.logger.Error("cannot decode a record of the state", "revision", change.Revision.String(), "error", err)
		}
		if v.Keyring.Mesh.ID == "" {
			continue // an engine that has just been opened and follows nobody yet: no view is not an empty mesh
		}
		if p := v.Problem; p != nil && p.Err.Error() != s.Problem() {
			s.logger.Error("cannot use the state: this node serves nobody", "revision", change.Revision.String(),
				"error", p.Err)
		}
		s.publish(v)
	}
	return nil
}

// Announce takes a restoration that was proved to this node before it could follow it: until a view of its
// epoch comes, every view is shut by it, the present one at once.
func (s *Source) Announce(r *keyring.Restoration) {
	s.publishing.Lock()
	defer s.publishing.Unlock()
	if s.announced != nil && s.announced.Statement.NewEpoch >= r.Statement.NewEpoch {
		return
	}
	s.announced = r
	if v := s.followed; v != nil && v.Revision.Epoch < r.Statement.NewEpoch {
		s.show()
	}
}

// OverrideStatus shows a node with the status that a control node told it, in the present view and in every
// later one, until the node's record is as new. nil takes that back.
func (s *Source) OverrideStatus(st *MembershipStatus) {
	s.publishing.Lock()
	defer s.publishing.Unlock()
	s.override = st
	if s.followed != nil {
		s.show()
	}
}

// StatusOverride is what OverrideStatus was given last.
func (s *Source) StatusOverride() *MembershipStatus {
	s.publishing.Lock()
	defer s.publishing.Unlock()
	return s.override
}

// Followed is the newest view as the store has it, without what this node knows better; nil before the first.
func (s *Source) Followed() *View {
	s.publishing.Lock()
	defer s.publishing.Unlock()
	return s.followed
}

// Deny takes what administrators have signed to be refused while no leader could be reached, in place of what
// it was given before. The present view refuses it at once, and every later one until the state that is
// followed has settled it.
func (s *Source) Deny(denials []*keyring.SignedDenial) {
	s.publishing.Lock()
	defer s.publishing.Unlock()
	s.denied = denials
	if s.followed != nil {
		s.show()
	}
}

// Suspend gives the present view and every later one a problem, until Resume. It returns the present one, or
// nil. It calls no onView and waits for none, because these may be waiting for a disk.
func (s *Source) Suspend(p *Problem) *View {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.suspended = p
	v := s.Load().with(p)
	s.view.Store(v)
	return v
}

// Resume takes Suspend back.
func (s *Source) Resume() {
	s.publishing.Lock()
	defer s.publishing.Unlock()
	s.mu.Lock()
	s.suspended = nil
	s.mu.Unlock()
	if s.followed != nil {
		s.show()
	}
}

// with is the view with a problem, unless it has one already. Both may be nil.
func (v *View) with(p *Problem) *View {
	if v == nil || p == nil || v.Problem != nil {
		return v
	}
	next := *v
	next.Problem = p
	return &next
}

// newerThan reports whether the status is newer than the node's record in a view.
func (s *MembershipStatus) newerThan(v *View) bool {
	n := v.Keyring.Nodes[s.Node]
	if n == nil || s.Epoch != 0 && s.Epoch != v.Revision.Epoch {
		return false
	}
	return revision.MayFollow(s.Revision, v.Revision) || n.StateSince.Before(s.Since)
}

// Evicted reports whether the mesh does not trust the node.
func (s *MembershipStatus) Evicted() bool { return !(&keyring.Node{State: s.State}).Trusted() }

func (s *Source) publish(v *View) {
	s.publishing.Lock()
	defer s.publishing.Unlock()
	s.followed = v
	if s.adopted != nil && !v.Revision.Before(s.adopted.Revision) {
		s.adopted = nil
	}
	s.show()
}

// show publishes the view that is followed, with what this node knows better; publishing is held.
func (s *Source) show() {
	v := s.followed.withRevocationsOf(s.adopted).withIntroduced(s.introduced, s.announced)
	if r := s.announced; r != nil && v.Revision.Epoch < r.Statement.NewEpoch {
		v = v.amended(func(c *keyring.Contents) { c.Restoration = r })
	}
	if st := s.override; st != nil && st.newerThan(v) {
		v = v.amended(func(c *keyring.Contents) {
			n := *c.Nodes[st.Node]
			n.State, n.Reason, n.StateSince = st.State, st.Reason, st.Since
			c.Nodes = maps.Clone(c.Nodes)
			c.Nodes[n.ID] = &n
		})
	}
	if open := v.Keyring.OpenDenials(s.denied); len(open) > 0 {
		v = v.amended(func(c *keyring.Contents) { c.Deny(open, v.Revision) })
	}
	v = s.withRetained(v)
	s.mu.Lock()
	v = v.with(s.suspended)
	s.view.Store(v)
	s.mu.Unlock()
	for _, f := range s.onView {
		f(v)
	}
	if v.Problem == nil {
		s.inForce.Store(&v.Revision)
	}
	s.served.Store(&v.Revision)
	s.mu.Lock()
	close(s.changed)
	s.changed = make(chan struct{})
	s.mu.Unlock()
}

// amended is the view with contents that this node knows better.
func (v *View) amended(change func(*keyring.Contents)) *View {
	contents := v.Keyring.Contents
	change(&contents)
	next := *v
	next.Keyring = v.Keyring.Next(v.Revision, contents)
	return &next
}
