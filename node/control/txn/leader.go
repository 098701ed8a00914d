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

// Lead begins a term, which giveUp ends; term 0 means that this node leads no more.
func (w *Writer) Lead(term store.Term, giveUp func()) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.term, w.since, w.caughtUp, w.giveUp = term, w.Now(), 0, giveUp
	w.Changes.reset()
	w.queue.refuseAll()
}

// StopLeading ends this term. It does nothing if the term has ended already.
func (w *Writer) StopLeading() {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.giveUp != nil {
		w.giveUp()
	}
}

// Leading returns the term that this node leads in, and since when; 0 if it does not lead.
func (w *Writer) Leading() (store.Term, time.Time) {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.term, w.since
}

// NotLeaderError says who leads, as far as this node knows. It is Unavailable, and nothing was written.
type NotLeaderError struct {
	ID, Address string
	Forgetful   string // control nodes that lost their state and wait for a leader; empty: none

	etcd string // why etcd has produced no leader; empty with Raft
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

// Unwrap gives the kind and the code.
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

// RequireLeader returns the term in which this node leads, or who leads instead.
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
	e.Forgetful = w.forgetful.names(w.Now())
	return 0, e
}

// LostLog notes that a control node has lost a part of its log, or all of it, and waits for a leader.
func (w *Writer) LostLog(name string) { w.forgetful.add(name, w.Now()) }

// forgetful lists the control nodes that have lost a part of their log, or all of it, and wait for a
// leader.
type forgetful struct {
	mu    sync.Mutex
	asked map[string]time.Time // when each last did, by name; guarded by mu
}

func (f *forgetful) add(name string, now time.Time) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.asked == nil {
		f.asked = map[string]time.Time{}
	}
	f.asked[name] = now
}

// names lists those that asked within the last seconds.
func (f *forgetful) names(now time.Time) string {
	f.mu.Lock()
	defer f.mu.Unlock()
	maps.DeleteFunc(f.asked, func(_ string, at time.Time) bool { return now.Sub(at) > 15*time.Second })
	return strings.Join(slices.Sorted(maps.Keys(f.asked)), ", ")
}

// Clock is the clock of another node. It continues from the time that was reported, so that a step of this
// node's own clock is noticed at once.
type Clock struct{ showed, heard time.Time }

// MeasureClock notes the time that another node reports now; nil if it reports none.
func MeasureClock(shows *timestamppb.Timestamp) *Clock {
	if !shows.IsValid() {
		return nil
	}
	return &Clock{shows.AsTime(), time.Now()} // for time.Since, which no step of the clock changes
}

// Ahead is how far the other clock is ahead of this node's, which shows now. It ignores the time that the
// message took.
func (k *Clock) Ahead(now time.Time) time.Duration {
	return k.showed.Add(time.Since(k.heard)).Sub(now.Round(0))
}

// CompareClocks compares this clock with those of the other control nodes. off is how far it is ahead of
// most of them, or 0 if it may be right. agreed reports that most of them agree with it.
func (w *Writer) CompareClocks() (off time.Duration, agreed bool, others int) {
	now, ahead := w.Now(), []time.Duration{0} // this clock counts as one
	for _, clock := range w.OtherClocks() {
		if time.Since(clock.heard) <= keyring.LiveWithin {
			ahead = append(ahead, clock.Ahead(now))
		}
	}
	slices.Sort(ahead)
	low, high := ahead[(len(ahead)-1)/2], ahead[len(ahead)/2] // the middle; two values if their number is even
	switch others = len(ahead) - 1; {
	case low > keyring.Skew:
		off = -low
	case high < -keyring.Skew:
		off = -high
	default:
		agreed = others > 0 && low >= -keyring.Skew && high <= keyring.Skew
	}
	return off, agreed, others
}

// CheckClock refuses to write while this clock is wrong. Keys would expire, revocations would be deleted,
// and certificates would not be valid yet, and all that would stay when the clock is right again.
func (w *Writer) CheckClock() error {
	if off, _, _ := w.CompareClocks(); off != 0 {
		return fault.New(fault.Unavailable, "the clock on this control node is %s: another control node must "+
			"take over as leader",
			ClockText(off))
	}
	return nil
}

// ClockText says how far a clock is ahead of the others, or behind them.
func ClockText(ahead time.Duration) string {
	if ahead < 0 {
		return (-ahead).Round(time.Second).String() + " behind the other nodes"
	}
	return ahead.Round(time.Second).String() + " ahead of the other nodes"
}
