// Package removal lets a node tell the leader about deleted and revoked proxies that it still hears from.
//
// A proxy that is cut off from the control nodes does not learn of its removal, and keeps serving. It
// announces itself to a few peers (package node/membership), and may still take part in gossip. Each node
// lists such proxies in its report, and the leader warns about them (package node/control/rollout).
//
// A witness never makes a proxy stop, because a compromised node could then stop other proxies. See
// docs/decisions/0021.
package removal

import (
	"context"
	"crypto/ed25519"
	"slices"
	"sync"
	"time"

	"github.com/iapmesh/iapmesh/keyring"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const (
	// AnnounceEvery is how often a proxy that has lost the leader tells its peers that it is serving.
	AnnounceEvery = 5 * time.Second
	// HeardFor is how long a proxy counts as serving after an announcement.
	HeardFor = 3 * AnnounceEvery

	// relayFor is how long a control node repeats a proxy's confirmation if no leader commits it.
	relayFor = time.Hour
	// maxListed limits each list in a report.
	maxListed = 64
)

// IsRemovedProxy reports whether n is a proxy that was deleted or revoked, and that users can reach without
// passing through another proxy. n may be nil. It excludes a proxy that left under its key's leave_after,
// because any peer can stop that proxy.
func IsRemovedProxy(n *keyring.Node) bool {
	return n != nil && n.State.Final() && !n.LeftByRule() && ServesDirectly(n)
}

// ServesDirectly reports whether n is a proxy that gets requests from users, and not only from other proxies.
func ServesDirectly(n *keyring.Node) bool {
	return n.HasRole(keyring.RoleProxy) && !n.Private && !n.Addresses.DialOut
}

// Witness remembers what proxies have recently said about themselves in status requests to this node.
type Witness struct {
	self     string
	snapshot func() *keyring.Snapshot
	now      func() time.Time

	mu      sync.Mutex
	serving map[string]time.Time // when each proxy last announced itself
	stopped map[string]time.Time // when each removed proxy confirmed that it had stopped
}

// NewWitness returns the Witness of the node with ID self. snapshot returns nil until the node has a view.
func NewWitness(self string, snapshot func() *keyring.Snapshot, now func() time.Time) *Witness {
	return &Witness{self: self, snapshot: snapshot, now: now,
		serving: map[string]time.Time{}, stopped: map[string]time.Time{}}
}

// StatusHandler is the type of enroll.Server.AnswerStatus.
type StatusHandler = func(
	ctx context.Context, req *iapmeshv1.MembershipStatusRequest, ekm [32]byte,
) *iapmeshv1.MembershipStatusResponse

// Intercept returns a handler that records each request, and then calls next unless next is nil.
func (w *Witness) Intercept(next StatusHandler) StatusHandler {
	return func(
		ctx context.Context, req *iapmeshv1.MembershipStatusRequest, ekm [32]byte,
	) *iapmeshv1.MembershipStatusResponse {
		w.hear(req, ekm)
		if next == nil {
			return nil
		}
		return next(ctx, req, ekm)
	}
}

func (w *Witness) hear(req *iapmeshv1.MembershipStatusRequest, ekm [32]byte) {
	s := w.snapshot()
	if s == nil || req.Revision == nil { // only a running node that has a view sends its revision
		return
	}

	n, self := s.Nodes[req.NodeId], s.Nodes[w.self]
	if n == nil || self == nil || !n.HasRole(keyring.RoleProxy) ||
		!ed25519.Verify(n.PublicKey, keyring.MembershipMessage(ekm, n.ID), req.Signature) {
		return
	}

	w.mu.Lock()
	defer w.mu.Unlock()

	// A proxy that reaches a control node learns of its removal from the response, so only its confirmation is
	// of interest there. Other nodes also remember trusted proxies, to name them as soon as they are removed.
	switch {
	case self.HasRole(keyring.RoleControl):
		if req.Stopped && n.State.Final() {
			w.stopped[n.ID] = w.now()
		}
	case req.Stopped:
		delete(w.serving, n.ID)
	default:
		w.serving[n.ID] = w.now()
	}
}

// Report returns the removed proxies for this node's report, or nil if there are none. inGossip says which
// nodes are alive in gossip, by ID.
func (w *Witness) Report(inGossip map[string]bool) *iapmeshv1.RemovedProxies {
	s := w.snapshot()
	if s == nil {
		return nil
	}

	out := &iapmeshv1.RemovedProxies{}
	for id, alive := range inGossip {
		if n := s.Nodes[id]; alive && IsRemovedProxy(n) && !n.HasStopped() {
			out.InGossip = append(out.InGossip, id)
		}
	}

	w.mu.Lock()
	defer w.mu.Unlock()

	now := w.now()
	for id, at := range w.serving {
		if now.Sub(at) > HeardFor {
			delete(w.serving, id)
		} else if IsRemovedProxy(s.Nodes[id]) {
			out.Serving = append(out.Serving, id)
		}
	}
	for id, at := range w.stopped {
		if n := s.Nodes[id]; n == nil || !n.State.Final() || n.HasStopped() || now.Sub(at) > relayFor {
			delete(w.stopped, id)
		} else {
			out.Stopped = append(out.Stopped, id)
		}
	}

	if len(out.InGossip)+len(out.Serving)+len(out.Stopped) == 0 {
		return nil
	}
	out.InGossip, out.Serving, out.Stopped = w.order(out.InGossip), w.order(out.Serving), w.order(out.Stopped)
	Limit(out)
	return out
}

// order sorts IDs, starting after this node's own ID. The order is stable, so the report stays the same, and
// it differs between witnesses, so their truncated lists complement each other.
func (w *Witness) order(ids []string) []string {
	slices.Sort(ids)
	first, _ := slices.BinarySearch(ids, w.self)
	return slices.Concat(ids[first:], ids[:first])
}

// Limit truncates the lists in r, which may be nil.
func Limit(r *iapmeshv1.RemovedProxies) {
	if r == nil {
		return
	}
	for _, ids := range []*[]string{&r.Serving, &r.InGossip, &r.Stopped} {
		*ids = slices.Clone((*ids)[:min(len(*ids), maxListed)])
	}
}
