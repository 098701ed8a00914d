package membership

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"sync"
	"time"

	"github.com/iapmesh/iapmesh/cluster/enroll"
	"github.com/iapmesh/iapmesh/cluster/fleet/report"
	"github.com/iapmesh/iapmesh/cluster/leaderclient"
	"github.com/iapmesh/iapmesh/cluster/peer"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/internal/wait"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/identity"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// RemovedError is returned when a node shuts itself down because the mesh will never trust it again.
type RemovedError struct {
	NodeID string
	State  keyring.NodeState // revoked or left
	Reason string
	Since  time.Time
	// LogUploaded is true if an aggregator has the node's complete audit log, or if the mesh has no aggregator.
	// In that case, the node does not need to be started again.
	LogUploaded bool
	// Aggregator is true if the node's data directory holds the audit logs of other nodes.
	Aggregator bool
}

func (e *RemovedError) Error() string {
	if e.Reason == report.ReasonUnknownNode {
		return fmt.Sprintf("node %s: %s; it rejoins when you start it with a valid key", e.NodeID, e.Reason)
	}

	what, why, rest := "was revoked", "", ""
	if e.State == keyring.NodeLeft {
		what = "has left the mesh"
	}
	if e.Reason != "" {
		why = ": " + e.Reason
	}
	if !e.LogUploaded {
		rest = "; no aggregator has its complete audit log yet: start it again to upload the rest"
	}
	if e.Aggregator && e.State == keyring.NodeLeft {
		rest += ". To keep the audit log that it stored, copy its audit directory into the new data_dir before " +
			"the first start (docs/runbooks/lost-aggregator.md)"
	}

	next := "this is permanent: join again with a new data_dir and a key"
	if e.ByRule() {
		next = "it joins again when you start it with a valid key"
	}
	return fmt.Sprintf("node %s %s at %s%s; %s%s", e.NodeID, what, phrase.Time(e.Since), why, next,
		rest)
}

// ByRule reports whether the node has left only because it was silent for its key's leave_after.
func (e *RemovedError) ByRule() bool {
	return (&keyring.Node{State: e.State, Reason: e.Reason}).LeftByRule()
}

// Unwrap returns an error of kind Denied.
func (e *RemovedError) Unwrap() error {
	return fault.New(fault.Denied, "the mesh does not trust this node")
}

// Timing of the status queries that a node makes at startup and while no leader responds. The queries back
// off, because the mesh may merely lack a leader, and a quarantine can last a long time.
const (
	startWithin    = 3 * time.Second // startup timeout, during which the node serves no requests
	startLook      = 10 * time.Millisecond
	firstSearch    = time.Second
	firstStatus    = time.Second
	statusEvery    = 5 * time.Second
	maxStatusEvery = time.Minute
	uploadWithin   = 15 * time.Second // how long a removed node tries to upload its log before exiting
	// trustedFor is how long a node refrains from querying its status after a response from the leader. An idle
	// node gets a response only once per report.IdleEvery, and an election must not make all nodes query at
	// once.
	trustedFor = report.IdleEvery + statusEvery
)

// watchStatus returns a RemovedError once the mesh has removed this node. It detects that from the node's own
// view or, if the node was offline, by querying the control nodes. See docs/decisions/0021.
func (m *Membership) watchStatus(ctx context.Context) error {
	if err := m.learnStatus(ctx); err != nil {
		return err // the node has not served any requests
	}
	m.awaitCatchUp(ctx)
	close(m.known)

	backoff := wait.Backoff{First: statusEvery, Max: maxStatusEvery}
	timer := time.NewTimer(firstStatus)
	defer timer.Stop()
	var pacer queryPacer
	for {
		changed := m.Source.Changed()
		if n := m.own(); n != nil {
			if err := m.checkRemoved(ctx, n.State, n.Reason, n.StateSince); err != nil {
				return err
			}
		}

		select {
		case <-ctx.Done():
			return nil
		case <-changed:
			continue
		case <-m.duplicateChanged:
			if st := m.duplicate.Load(); st == nil {
				m.clearStatus(m.Source.StatusOverride())
			} else if err := m.override(ctx, *st); err != nil {
				return err
			}
			continue
		case <-timer.C:
		}

		trusted, st := m.lastTrusted(), m.Source.StatusOverride()
		switch {
		case time.Since(trusted) < trustedFor && (st == nil || trusted.After(st.ReceivedAt)):
			m.clearStatus(st)
			backoff.Reset()
			pacer = queryPacer{}
		case m.mayAsk(&pacer):
			if st, err := m.askStatus(ctx); err == nil {
				if err := m.override(ctx, st); err != nil {
					return err
				}
				backoff.Next()
			}
		}
		timer.Reset(wait.Jitter(backoff.Pause()))
	}
}

// learnStatus waits until a leader has responded to this node, or all control nodes have reported its status.
// If none responds in time, the node relies on its view, like a running node that becomes disconnected.
func (m *Membership) learnStatus(ctx context.Context) error {
	loading, cancel := context.WithTimeout(ctx, startWithin)
	// Wait for a view first. Without one, the node serves no requests and cannot report what it has served.
	_, _ = m.Source.Wait(loading, func(*state.View) bool { return m.own() != nil })
	cancel()
	queryCtx, cancel := context.WithTimeout(ctx, startWithin)
	defer cancel()
	answer := make(chan state.MembershipStatus, 1)
	go func() {
		defer close(answer)
		if st := m.statusAtStart(queryCtx); st != nil {
			answer <- *st
		}
	}()

	if m.isControl() { // the current leader may belong to a history that a restore has replaced
		m.checkForRestore(ctx, firstSearch)
	}

	ticker := time.NewTicker(startLook)
	defer ticker.Stop()
	for m.lastTrusted().IsZero() {
		select {
		case st, answered := <-answer:
			if !answered {
				return nil
			}
			return m.override(ctx, st)
		case <-ticker.C:
		}
	}
	return nil
}

// statusAtStart asks the known control nodes for the status of a starting node. Unless one responds quickly,
// it also searches for the mesh, which may have been restored while the node was down. It returns nil if
// there is no response.
func (m *Membership) statusAtStart(ctx context.Context) *state.MembershipStatus {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()

	search := sync.OnceValue(func() *state.MembershipStatus {
		if m.isControl() || m.Source.Load() == nil || ctx.Err() != nil {
			return nil
		}
		return m.searchOnce(ctx).removal
	})
	defer time.AfterFunc(firstSearch, func() { search() }).Stop()

	st, err := m.askStatus(ctx)
	if err != nil {
		return search()
	}

	now := time.Now()
	m.statusAnswered.Store(&now)
	return &st
}

// Await waits until the node knows its status.
func (m *Membership) Await(ctx context.Context) error {
	return wait.For(ctx, m.known)
}

// Known reports whether the node knows its status.
func (m *Membership) Known() bool {
	select {
	case <-m.known:
		return true
	default:
		return false
	}
}

// lastTrusted returns when the mesh last showed that it trusts this node: the time of the leader's last
// response, or now if this node is the leader.
func (m *Membership) lastTrusted() time.Time {
	if m.Leads != nil && m.Leads() {
		return time.Now()
	}
	return m.LastAnswer()
}

// askStatus requests this node's status from the control nodes. If the node may have left because of its
// key's leave_after rule, it also asks a few peers.
func (m *Membership) askStatus(ctx context.Context) (state.MembershipStatus, error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	fromPeers := make(chan *state.MembershipStatus, 1)
	go func() { fromPeers <- m.askPeers(ctx) }()
	st, err := m.askControlNodes(ctx)
	if err == nil && st.Evicted() {
		return st, nil
	}
	if peerStatus := <-fromPeers; peerStatus != nil {
		return *peerStatus, nil
	}
	return st, err
}

// askControlNodes queries all control nodes until one reports that this node was removed or quarantined. One
// such response is enough, because the view used to verify the control nodes may be old. A single response to
// the contrary is not enough, because that control node may be behind.
func (m *Membership) askControlNodes(ctx context.Context) (state.MembershipStatus, error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	type answer struct {
		status state.MembershipStatus
		err    error
	}

	others := m.otherControlNodes()
	answers := make(chan answer, len(others))
	for _, other := range others {
		go func() {
			resp, err := m.askControlNode(ctx, other)
			answers <- answer{m.statusOf(resp), err}
		}()
	}

	out := answer{err: fault.New(fault.Unavailable, "no control node is known")}
	for range others {
		switch got := <-answers; {
		case got.err == nil && got.status.Evicted():
			return got.status, nil
		case got.err == nil || out.err != nil:
			out = got
		}
	}
	return out.status, out.err
}

// askControlNode connects to a control node from the view and calls requestStatus.
func (m *Membership) askControlNode(
	ctx context.Context, control leaderclient.ControlNode,
) (*iapmeshv1.MembershipStatusResponse, error) {
	ctx, cancel := context.WithTimeout(ctx, AnswerWithin)
	defer cancel()

	conn, err := m.Dialer.Dial(ctx, peer.ProtoJoin, control.NodeID, control.Address)
	if err != nil {
		return nil, err
	}
	s, err := newServer(conn, control.Address)
	if err != nil {
		return nil, err
	}
	defer s.close()

	return m.requestStatus(ctx, s)
}

// askStatusOf asks a node of any role for the recorded status of the node identified by id.
func askStatusOf(
	ctx context.Context, id *identity.Identity, dialer *peer.Dialer, control leaderclient.ControlNode,
) (*iapmeshv1.MembershipStatusResponse, error) {
	ctx, cancel := context.WithTimeout(ctx, AnswerWithin)
	defer cancel()
	conn, err := dialer.Dial(ctx, peer.ProtoJoin, control.NodeID, control.Address)
	if err != nil {
		return nil, err
	}
	defer conn.Close()
	return enroll.MembershipStatus(ctx, conn, id.NodeID, id.NodeKey())
}

// override applies a status reported by a control node, if it is a removal or a quarantine. Views show that
// status instead of the record's, even after a restart, until the record catches up or a leader trusts the
// node.
func (m *Membership) override(ctx context.Context, st state.MembershipStatus) error {
	if !st.Evicted() {
		return nil
	}
	if st.State.Final() && st.Reason == report.ReasonUnknownNode {
		// Do not save this status or upload the audit log. Only the fence is saved, and aggregators reject the
		// log until the node has rejoined.
		return &RemovedError{NodeID: m.Identity.NodeID, State: st.State, Reason: st.Reason, Since: st.Since}
	}
	if st.State == keyring.NodeLeft && m.isControl() {
		m.reportToRestoredMesh(ctx)
	}
	if st.State.Final() { // the node must exit even if the steps below block on the disk
		removed := &RemovedError{NodeID: m.Identity.NodeID, State: st.State, Reason: st.Reason, Since: st.Since}
		defer time.AfterFunc(uploadWithin+time.Second, func() { m.Ending(removed) }).Stop()
	}
	m.saveStatus(st)
	return m.checkRemoved(ctx, st.State, st.Reason, st.Since)
}

// saveStatus stores st as the status override, unless the node already has a newer override.
func (m *Membership) saveStatus(st state.MembershipStatus) {
	if !st.State.Final() && report.IsFence(st.Reason) {
		m.fence(m.Source.Load(), st.Reason)
		return
	}

	m.statusMu.Lock()
	defer m.statusMu.Unlock()

	st.Epoch = m.Source.Revision().Epoch
	old := m.Source.StatusOverride()
	if old != nil && old.Epoch == st.Epoch {
		newer := old.Revision.Before(st.Revision) || st.Since.After(old.Since)
		// If the node stopped itself because of a restore, keep that status unless the new one is final. If the
		// quarantine imposed by the restore replaced it, a second restore would mistake that quarantine for a
		// revocation.
		if !newer || old.Reason == report.ReasonRestored && !st.State.Final() {
			return
		}
	}

	m.writeStatus(st)
	if st.State == keyring.NodeQuarantined && (old == nil || old.State != st.State) {
		m.Logger.Warn("this node is quarantined", "reason", st.Reason)
	}
}

// writeStatus sets the status override and saves it to disk. The caller holds m.statusMu.
func (m *Membership) writeStatus(st state.MembershipStatus) {
	st.ReceivedAt = time.Now()
	m.Source.OverrideStatus(&st)

	data, err := json.Marshal(st)
	if err == nil {
		err = identity.WriteFile(m.Identity.Path(statusFile), data)
	}
	if err != nil {
		m.Logger.Warn("cannot save this node's removed or quarantined status to disk", "error", err)
	}
}

// loadStatus loads the status override from disk.
func (m *Membership) loadStatus() error {
	path := m.Identity.Path(statusFile)
	data, err := os.ReadFile(path)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err != nil {
		return fault.New(fault.Invalid, "read whether this node was removed: %w", err)
	}
	st := state.MembershipStatus{}
	if err := json.Unmarshal(data, &st); err != nil || st.Node != m.Identity.NodeID {
		return fault.New(fault.Invalid, "%s is damaged: this file records that the mesh removed or quarantined "+
			"this node. If that is not the case, move the file aside", path)
	}
	st.ReceivedAt = time.Now()
	m.Source.OverrideStatus(&st)
	return nil
}

// clearStatus removes the override st after a leader has shown that it trusts this node, unless another
// override has replaced st. After a restore into a new engine, the override stays until the node has the new
// state.
func (m *Membership) clearStatus(st *state.MembershipStatus) {
	m.statusMu.Lock()
	defer m.statusMu.Unlock()

	v := m.Source.Load()
	if st == nil || m.Source.StatusOverride() != st || v != nil && awaitsNewEngine(v) {
		return
	}
	if m.isControl() && st.Reason == report.ReasonRestored && st.Epoch >= m.Source.Revision().Epoch {
		return // the response can only have come from a leader of the replaced history
	}

	m.Source.OverrideStatus(nil)
	m.Logger.Info("this node is trusted again")

	path := m.Identity.Path(statusFile)
	if err := os.Remove(path); err != nil && !errors.Is(err, fs.ErrNotExist) {
		m.Logger.Warn("cannot delete the saved removed or quarantined status of this node", "file", path,
			"error", err)
	}
}

// checkRemoved returns a RemovedError if the given state is final. It first uploads the audit log, which
// would not be collected later. A quarantined node keeps running, because it may be released.
func (m *Membership) checkRemoved(
	ctx context.Context, to keyring.NodeState, reason string, since time.Time,
) error {
	if !to.Final() {
		return nil
	}

	ended := &RemovedError{NodeID: m.Identity.NodeID, State: to, Reason: reason, Since: since,
		Aggregator: m.Identity.HasRole(keyring.RoleAggregator)}
	// Do not use m.own, which is briefly nil after each change, including the change that removes this node.
	v := m.Source.Load()
	if v == nil || v.Keyring.Nodes[m.Identity.NodeID] == nil {
		return ended // without a view, the node knows no aggregator to upload to
	}
	// The view also includes roles added after the join.
	ended.Aggregator = v.Keyring.Nodes[m.Identity.NodeID].HasRole(keyring.RoleAggregator)

	ctx, cancel := context.WithTimeout(ctx, uploadWithin)
	defer cancel()
	if to == keyring.NodeRevoked || m.Identity.HasRole(keyring.RoleProxy) && !ended.ByRule() {
		m.confirmStop(ctx)
	}

	err := m.UploadLog(ctx)
	ended.LogUploaded = err == nil
	if err != nil {
		m.Logger.Warn("could not upload the remaining audit log", "error", err)
	}
	return ended
}
