package txn

import (
	"cmp"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
)

// Lead starts a leadership term. StopLeading calls giveUp to end the term. Term 0 means that this node is no
// longer the leader.
func (w *Writer) Lead(term store.Term, giveUp func()) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.term, w.since, w.caughtUp, w.giveUp = term, w.Now(), 0, giveUp
	w.Changes.reset()
	w.queue.refuseAll()
}

// StopLeading ends the current term. It does nothing if the term has already ended.
func (w *Writer) StopLeading() {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.giveUp != nil {
		w.giveUp()
	}
}

// Leading returns the term in which this node is the leader, and when that term started. The term is 0 if
// this node is not the leader.
func (w *Writer) Leading() (store.Term, time.Time) {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.term, w.since
}

// NotLeaderError is returned when this node is not the leader, and names the leader if it is known. Its kind
// is Unavailable, and it guarantees that nothing was written.
type NotLeaderError struct {
	ID, Address string
	Forgetful   string // names of control nodes that lost their state and await a leader, if any

	etcd string // why no leader was elected through etcd; empty with Raft
}

func (e *NotLeaderError) Error() string {
	if e.ID == "" && e.Forgetful != "" {
		return "there is no leader: " + e.Forgetful + " lost part of the state (a disk was restored or " +
			"replaced) and cannot vote until another node is elected; start the control nodes that are down or, if " +
			"they are permanently lost, run `iapmesh recover` on this node"
	}
	if e.ID == "" {
		return "this node is not the leader and knows of no leader: " +
			cmp.Or(e.etcd, "there is no quorum, or an election is in progress")
	}
	return "this node is not the leader: the leader is " + e.ID + " at " + e.Address
}

// Unwrap returns an error of kind Unavailable with the matching diagnostic code.
func (e *NotLeaderError) Unwrap() error {
	err := fault.New(fault.Unavailable, "not the leader")
	if e.ID == "" && e.etcd != "" {
		return fault.WithCode(err, diag.ErrorNoLeader, diag.Field.Ref(diag.EtcdField))
	}
	if e.ID == "" {
		return fault.WithCode(err, diag.ErrorNoLeader)
	}
	return fault.WithCode(err, diag.ErrorNotLeader, diag.Node.Ref(e.ID))
}

// RequireLeader returns the current term if this node is the leader, and a NotLeaderError otherwise.
func (w *Writer) RequireLeader() (store.Term, error) {
	if term, _ := w.Leading(); term != 0 {
		return term, nil
	}

	e := &NotLeaderError{}
	if w.Leader != nil {
		e.ID, e.Address = w.Leader()
		if e.ID == w.NodeID {
			e.ID, e.Address = "", "" // elected, but not yet ready
		}
	}

	if w.EtcdHealth != nil {
		e.etcd = "an election is in progress"
		if err := w.EtcdHealth(); err != nil {
			e.etcd = "it cannot use etcd: " + err.Error()
		}
	}

	e.Forgetful = w.lostLogs.names(w.Now())
	return 0, e
}

// LostLog records that a control node has lost part or all of its log and is waiting for a leader.
func (w *Writer) LostLog(name string) { w.lostLogs.add(name, w.Now()) }

// lostLogNodes tracks the control nodes that have lost part or all of their log and are waiting for a leader.
type lostLogNodes struct {
	mu    sync.Mutex
	asked map[string]time.Time // time of each node's last request, by name; guarded by mu
}

func (f *lostLogNodes) add(name string, now time.Time) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.asked == nil {
		f.asked = map[string]time.Time{}
	}
	f.asked[name] = now
}

// names returns a comma-separated list of the nodes that were added within the last 15 seconds.
func (f *lostLogNodes) names(now time.Time) string {
	f.mu.Lock()
	defer f.mu.Unlock()
	maps.DeleteFunc(f.asked, func(_ string, at time.Time) bool { return now.Sub(at) > 15*time.Second })
	return strings.Join(slices.Sorted(maps.Keys(f.asked)), ", ")
}

// Clock estimates another node's clock. It extrapolates from the reported time using the monotonic clock, so
// that a step in this node's own wall clock is detected immediately.
type Clock struct{ remoteTime, receivedAt time.Time }

// MeasureClock returns a Clock for a time that another node has just reported, or nil if the time is missing
// or invalid.
func MeasureClock(shows *timestamppb.Timestamp) *Clock {
	if !shows.IsValid() {
		return nil
	}
	return &Clock{shows.AsTime(), time.Now()} // keeps a monotonic reading for time.Since
}

// Ahead returns how far the other node's clock is ahead of now, this node's current time. It ignores network
// latency.
func (k *Clock) Ahead(now time.Time) time.Duration {
	return k.remoteTime.Add(time.Since(k.receivedAt)).Sub(now.Round(0))
}

// CompareClocks compares this node's clock with the other control nodes' clocks. offset is how far it is
// ahead of the majority, or 0 if it may be correct. agreed reports whether the majority agrees with it.
func (w *Writer) CompareClocks() (offset time.Duration, agreed bool, others int) {
	now, ahead := w.Now(), []time.Duration{0} // include this node's own clock
	for _, clock := range w.OtherClocks() {
		if time.Since(clock.receivedAt) <= keyring.LiveWithin {
			ahead = append(ahead, clock.Ahead(now))
		}
	}
	slices.Sort(ahead)
	low, high := ahead[(len(ahead)-1)/2], ahead[len(ahead)/2] // the median; two values if the count is even
	switch others = len(ahead) - 1; {
	case low > keyring.Skew:
		offset = -low
	case high < -keyring.Skew:
		offset = -high
	default:
		agreed = others > 0 && low >= -keyring.Skew && high <= keyring.Skew
	}
	return offset, agreed, others
}

// CheckClock returns an error while this node's clock is wrong, in which case the node must not write.
// Otherwise keys would expire, revocations would be deleted, and certificates would not be valid yet, and the
// damage would remain after the clock is corrected.
func (w *Writer) CheckClock() error {
	if offset, _, _ := w.CompareClocks(); offset != 0 {
		return fault.New(fault.Unavailable, "the clock on this control node is %s: another control node must "+
			"take over as leader",
			ClockText(offset))
	}
	return nil
}

// ClockText describes how far a clock is ahead of or behind the other nodes.
func ClockText(ahead time.Duration) string {
	if ahead < 0 {
		return (-ahead).Round(time.Second).String() + " behind the other nodes"
	}
	return ahead.Round(time.Second).String() + " ahead of the other nodes"
}
