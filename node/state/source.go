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

// watcher is the part of the store that a Source uses.
type watcher interface {
	Watch(ctx context.Context, after store.Revision) iter.Seq2[store.Change, error]
}

// Source watches a store and publishes a View for each change while Run is running. Load, Wait and Changed
// may be called from any goroutine.
type Source struct {
	store     watcher
	logger    *slog.Logger
	onView    []func(*View)
	view      atomic.Pointer[View]
	served    atomic.Pointer[revision.Revision]
	inForce   atomic.Pointer[revision.Revision]
	mu        sync.Mutex
	changed   chan struct{} // closed and replaced for each new view; guarded by mu
	suspended *Problem      // nil unless suspended; guarded by mu

	retained []*[]keyring.Denial // see Retain; guarded by mu

	expected atomic.Pointer[resource.Configuration]

	publishing sync.Mutex // held while a view is published
	followed   *View      // the newest view from the store, without local changes; guarded by publishing
	// announced is a restoration to a later epoch than the store has reached. It is guarded by publishing.
	announced *keyring.Restoration
	override  *MembershipStatus // see OverrideStatus; may be nil; guarded by publishing
	// denied holds administrators' denials that are not committed yet. It is guarded by publishing.
	denied []*keyring.SignedDenial

	introduced []*keyring.Node   // see Introduce; guarded by publishing
	adopted    *keyring.Snapshot // see AdoptRevocations; guarded by publishing

	rules   *View                             // see AdoptRules; guarded by publishing
	rulesAt atomic.Pointer[revision.Revision] // the revision of rules once they are in force, or nil
}

// MembershipStatus is a node's status as reported to it by a control node. A node that was evicted while
// offline can no longer replicate the state, so it cannot learn of the eviction from its own record. See
// docs/decisions/0021.
type MembershipStatus struct {
	Node   string // node ID
	State  keyring.NodeState
	Reason string
	Since  time.Time
	// Epoch is the epoch of the node's view when it received the status, or 0 if it had no view. After a
	// restore, the node's record takes precedence.
	Epoch uint64
	// Revision is the node's StateRevision, or zero if unknown.
	Revision revision.Revision `json:",omitzero"`
	// ReceivedAt is when this process received the status.
	ReceivedAt time.Time `json:"-"`
}

// NewSource returns a Source for the given store. The onView callbacks are called in order, one at a time,
// just after each view becomes visible to Load.
func NewSource(s watcher, logger *slog.Logger, onView ...func(*View)) *Source {
	return &Source{store: s, logger: logger, onView: onView, changed: make(chan struct{})}
}

// Expect provides a configuration that is about to be committed, so that it need not be compiled again. The
// store remains authoritative: a configuration that is never committed has no effect.
func (s *Source) Expect(c *resource.Configuration) { s.expected.Store(c) }

// Load returns the newest view, or nil if there is none yet.
func (s *Source) Load() *View { return s.view.Load() }

// Revision returns the revision of the newest view, or zero if there is no view yet.
func (s *Source) Revision() revision.Revision {
	if v := s.Load(); v != nil {
		return v.Revision
	}
	return revision.Revision{}
}

// Served returns the revision of the newest view that has been fully applied, including to open connections.
// A view is fully applied once all onView callbacks have returned.
func (s *Source) Served() revision.Revision {
	if r := s.served.Load(); r != nil {
		return *r
	}
	return revision.Revision{}
}

// InForce returns the last served revision that this binary understood, which is the revision that the node
// acknowledges. It returns zero if there has been none since startup.
func (s *Source) InForce() revision.Revision {
	if r := s.inForce.Load(); r != nil {
		return *r
	}
	return revision.Revision{}
}

// Changed returns a channel that is closed when the next view is served. Call it before Load to avoid missing
// a change.
func (s *Source) Changed() <-chan struct{} {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.changed
}

// Wait blocks until the current view satisfies ok, and returns that view.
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

// WaitRevision blocks until the view has reached revision at, and returns that view.
func (s *Source) WaitRevision(ctx context.Context, at revision.Revision) (*View, error) {
	return s.Wait(ctx, func(v *View) bool { return !v.Revision.Before(at) })
}

// Problem returns the reason why the newest view is not in force, or "" if it is. Disk problems are not
// reported.
func (s *Source) Problem() string {
	if v := s.Load(); v != nil && v.Problem != nil && v.Problem.Cause != CauseDisk {
		return v.Problem.Err.Error()
	}
	return ""
}

// Run watches the store until ctx is done, the store closes, or the state has a newer format.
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
			s.logger.Error("cannot decode a state record", "revision", change.Revision.String(), "error", err)
		}
		if v.Keyring.Mesh.ID == "" {
			continue // a newly opened engine has no state yet, which must not be published as an empty mesh
		}

		if p := v.Problem; p != nil && p.Err.Error() != s.Problem() {
			s.logger.Error("cannot use the replicated state; this node refuses all requests",
				"revision", change.Revision.String(),
				"error", p.Err)
		}

		s.publish(v)
	}
	return nil
}

// Announce records a restoration that this node has verified but not yet replicated. Until a view of the new
// epoch arrives, every view denies access as during that restore. This applies to the current view
// immediately.
func (s *Source) Announce(r *keyring.Restoration) {
	s.publishing.Lock()
	defer s.publishing.Unlock()
	if s.announced != nil && s.announced.Statement.NewEpoch >= r.Statement.NewEpoch {
		return
	}
	s.announced = r
	if v := s.followed; v != nil && v.Revision.Epoch < r.Statement.NewEpoch {
		s.republish()
	}
}

// OverrideStatus replaces a node's status with the status reported by a control node, in the current view and
// all later views, until the node's record catches up. Passing nil removes the override.
func (s *Source) OverrideStatus(st *MembershipStatus) {
	s.publishing.Lock()
	defer s.publishing.Unlock()
	s.override = st
	if s.followed != nil {
		s.republish()
	}
}

// StatusOverride returns the value last passed to OverrideStatus.
func (s *Source) StatusOverride() *MembershipStatus {
	s.publishing.Lock()
	defer s.publishing.Unlock()
	return s.override
}

// Followed returns the newest view from the store, without local changes such as denials and status
// overrides. It returns nil if there is no view yet.
func (s *Source) Followed() *View {
	s.publishing.Lock()
	defer s.publishing.Unlock()
	return s.followed
}

// Deny sets the denials that administrators signed while no leader was reachable, replacing those from any
// earlier call. They are enforced immediately in the current view, and in all later views until the
// replicated state has resolved them.
func (s *Source) Deny(denials []*keyring.SignedDenial) {
	s.publishing.Lock()
	defer s.publishing.Unlock()
	s.denied = denials
	if s.followed != nil {
		s.republish()
	}
}

// Suspend sets problem p on the current view and all later views, until Resume is called. It returns the
// current view, or nil. It neither calls nor waits for the onView callbacks, because they may be blocked on
// the disk.
func (s *Source) Suspend(p *Problem) *View {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.suspended = p
	v := s.Load().with(p)
	s.view.Store(v)
	return v
}

// Resume undoes Suspend.
func (s *Source) Resume() {
	s.publishing.Lock()
	defer s.publishing.Unlock()
	s.mu.Lock()
	s.suspended = nil
	s.mu.Unlock()
	if s.followed != nil {
		s.republish()
	}
}

// with returns a copy of v with problem p, or v itself if it already has a problem. Both v and p may be nil.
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
	s.republish()
}

// republish applies this node's local changes, such as denials and status overrides, to the store's newest
// view and publishes the result. The caller holds s.publishing.
func (s *Source) republish() {
	v := s.followed.withRulesOf(s.rules).withRevocationsOf(s.adopted)
	v = v.withIntroduced(s.introduced, s.announced)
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

// amended returns a copy of v with change applied to its keyring contents.
func (v *View) amended(change func(*keyring.Contents)) *View {
	contents := v.Keyring.Contents
	change(&contents)
	next := *v
	next.Keyring = v.Keyring.Next(v.Revision, contents)
	return &next
}
