// Package adminrefusals records administrators' refused requests, both at the API and at the console.
//
// Each caller has its own rate limit, separate from the limit for anonymous requests in package spool, so a
// flood cannot hide another caller's refusal. A refusal is either recorded or counted, never both. See
// docs/decisions/0135-refused-administration-is-recorded-where-it-is-refused.md.
package adminrefusals

import (
	"cmp"
	"context"
	"log/slog"
	"net/netip"
	"sync"
	"time"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/cluster/callsource"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/wait"
)

// These limits apply per node and per minute.
const (
	maxPerCaller = 60   // records per caller
	maxTotal     = 3000 // records in total; beyond this, each caller still gets one
	// maxCounts limits a caller's counters. There is one counter per source address and call, and any further
	// refusals share one extra counter.
	maxCounts = 32
)

// Action is the value of the "action" detail in the record of a refused call. It differs from the attempted
// action, so that no reader mistakes the record for a change.
const Action = "call.denied"

// Config configures a Recorder. All fields are required.
type Config struct {
	// Append adds a record to this node's audit log, without waiting for the disk.
	Append    func(*audit.Record) error
	IsControl bool // whether this node has the control role
	Logger    *slog.Logger
	Now       func() time.Time
}

// Recorder writes the refused requests of authenticated callers to the audit log. The caller must start Run.
type Recorder struct {
	cfg Config

	mu       sync.Mutex
	recorded map[caller]int  // records per caller in the current minute
	all      int             // the sum of recorded
	calls    map[callBy]bool // the calls that have a record in this minute
	counts   map[caller]map[attempt]*audit.Record
}

// caller is the key of a rate limit. All sessions of a user share a limit, because users can start new ones.
// A revoked profile has its own limit, because a valid profile can have the same name.
type caller struct{ subject, profile string }

type callBy struct {
	caller
	action, call string
}

type attempt struct{ source, action, call string }

// New returns a Recorder.
func New(cfg Config) *Recorder {
	return &Recorder{cfg: cfg, recorded: map[caller]int{}, calls: map[callBy]bool{},
		counts: map[caller]map[attempt]*audit.Record{}}
}

// Denied returns the record of a refused call, such as "KeyService/IssueKey".
func Denied(by audit.Actor, call string, why error, now time.Time) *audit.Record {
	return &audit.Record{Kind: audit.KindAdmin, Time: now, Actor: by, Decision: audit.Deny, Reason: why.Error(),
		Detail: map[string]string{"action": Action, "call": call, diag.DetailCause: diag.CauseOther}}
}

// Record records and logs a refusal, or only counts it if the caller has reached the limit.
func (r *Recorder) Record(source netip.Addr, refusal *audit.Record) {
	if !r.admit(refusal) {
		r.Count(source, refusal)
		return
	}

	record := refusal.Clip()
	record.SourceIP = callsource.Text(source)
	if !r.cfg.IsControl { // other nodes may not write audit.KindAdmin
		record.Kind = audit.KindRefusals
		record.Refusals = &audit.Span{Count: 1, Reason: record.Reason, From: record.Time, To: record.Time}
	}
	if r.cfg.Append(&record) != nil {
		r.Count(source, refusal)
	}

	r.cfg.Logger.Info("refused an administrator's API call",
		"by", record.Actor.Subject, "source", record.SourceIP,
		"call", cmp.Or(record.Detail["call"], record.Detail["action"]), "request_id", record.RequestID,
		"reason", record.Reason)
}

func callerOf(r *audit.Record) caller { return caller{r.Actor.Subject, r.Detail["profile"]} }

// admit reports whether a refusal gets its own record. The first attempt at each call is exempt from the
// caller's limit, so that a flood of harmless calls cannot hide the details of a serious one.
func (r *Recorder) admit(refusal *audit.Record) bool {
	c := callerOf(refusal)
	key := callBy{c, refusal.Detail["action"], refusal.Detail["call"]}

	r.mu.Lock()
	defer r.mu.Unlock()

	switch n := r.recorded[c]; {
	case n > 0 && r.all >= maxTotal:
		return false
	case n > 0 && c.profile != "": // clients mistake a refused handshake for an outage and keep retrying
		return false
	case n >= maxPerCaller && r.calls[key]:
		return false
	}

	r.recorded[c]++
	r.all++
	r.calls[key] = true
	return true
}

// Count adds a refusal to a counter instead of writing a separate record for it.
func (r *Recorder) Count(source netip.Addr, refusal *audit.Record) {
	c, now := callerOf(refusal), r.cfg.Now()
	a := attempt{callsource.Text(source), refusal.Detail["action"], refusal.Detail["call"]}

	r.mu.Lock()
	defer r.mu.Unlock()

	if r.counts[c] == nil {
		r.counts[c] = map[attempt]*audit.Record{}
	}
	if r.counts[c][a] == nil && len(r.counts[c]) >= maxCounts {
		a = attempt{}
	}
	if r.counts[c][a] == nil {
		r.counts[c][a] = newCount(refusal, a, now)
	}

	count := r.counts[c][a]
	count.Refusals.Count++
	count.Refusals.To, count.Time = now, now
}

func newCount(refusal *audit.Record, a attempt, now time.Time) *audit.Record {
	detail := map[string]string{}
	for name, value := range map[string]string{"action": a.action, "call": a.call,
		"profile": refusal.Detail["profile"]} {
		if value != "" {
			detail[name] = value
		}
	}

	return new(audit.Record{Kind: audit.KindRefusals, Decision: audit.Deny, SourceIP: a.source, Detail: detail,
		Actor:    audit.Actor{Subject: refusal.Actor.Subject, Email: refusal.Actor.Email},
		Refusals: &audit.Span{Reason: "too many to record each", From: now}}.Clip())
}

// Run appends the counts to the audit log every minute, and once more when ctx is canceled. The spool must
// not stop before Run returns.
func (r *Recorder) Run(ctx context.Context) error {
	for range wait.Ticks(ctx, time.Minute) {
		r.flush()
	}
	r.flush()
	return nil
}

// flush resets the limits and appends the counts. If the spool rejects a count, it keeps accumulating until
// the next flush.
func (r *Recorder) flush() {
	r.mu.Lock()
	defer r.mu.Unlock()

	r.recorded, r.calls, r.all = map[caller]int{}, map[callBy]bool{}, 0
	for c, counts := range r.counts {
		for a, count := range counts {
			if err := r.cfg.Append(count); err != nil {
				r.cfg.Logger.Warn("cannot write audit records for refused administrator calls yet", "error", err)
				return
			}
			delete(counts, a)
		}
		delete(r.counts, c)
	}
}
