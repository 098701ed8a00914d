package spool

import (
	"cmp"
	"context"
	"log/slog"
	"maps"
	"net/netip"
	"slices"
	"sync"
	"time"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/auditfacts"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/ratelimit"
	"github.com/iapmesh/iapmesh/internal/wait"
)

// These limits apply per minute.
const (
	// maxSources limits the distinct counters, which are keyed by source, route and reason. Further refusals
	// share one counter, except that as many callers again each keep their own.
	maxSources  = 1024
	maxOfSource = 60 // individually logged refusals per source
	// maxOfSession replaces maxOfSource for a revoked session, with which an open page may poll for days.
	maxOfSession = 10
	maxOfAll     = 3000 // individually logged refusals across all sources
)

// appender is the subset of Spool that Refusals uses.
type appender interface {
	Append(r *audit.Record) (Ticket, error)
	AdmitsAnonymous() error
}

// Refusals records the refused requests of unauthenticated users, with a rate limit so that a flood cannot
// fill the spool. Each minute, the first refusals from a source are recorded individually, and the rest are
// aggregated by source, route and reason. An IPv6 source is a /64 network, because one client can use all of
// its addresses.
type Refusals struct {
	to     appender
	logger *slog.Logger
	now    func() time.Time

	mu     sync.Mutex
	counts map[refusal]*audit.Span // guarded by mu
	logged map[limitKey]int        // refusals logged in this minute; guarded by mu
	all    int                     // the sum of logged; guarded by mu
}

// limitKey identifies a counter to which maxOfSource applies. Denials of signed-in users, which are already
// recorded, have a separate counter. Otherwise a page that retries a denied request could hide why other
// users behind the same address cannot sign in.
type limitKey struct {
	source   netip.Prefix
	recorded bool
	session  string // the ID of a revoked session
	subject  string // the signed-in user of a refusal that is not recorded yet
}

func (k limitKey) limit() int {
	if k.session != "" {
		return maxOfSession
	}
	return maxOfSource
}

type refusal struct {
	source        netip.Prefix
	route, reason string
	caller
}

// caller identifies the owner of a token that had a valid signature. It is zero for other requests.
type caller struct {
	subject, key, email string
	session, device     string // set for a user's revoked session
}

func callerOf(rec *audit.Record) caller {
	if rec.Actor.Subject != "" && rec.Detail[audit.DetailCaller] == "" {
		return caller{subject: rec.Actor.Subject, email: rec.Actor.Email}
	}

	c := caller{subject: rec.Detail[audit.DetailCaller], key: rec.Detail[audit.DetailKey]}
	if c.subject != "" && rec.Actor.Subject == "" && rec.Actor.SessionID != "" {
		c.email, c.session, c.device = rec.Actor.Email, rec.Actor.SessionID, rec.Detail[auditfacts.DetailDevice]
	}
	return c
}

// coarse returns the counter that k shares with others when space is short. It keeps the caller, so that a
// flood cannot hide who used a revoked credential, and it keeps sign-ins apart from refusals.
func (k refusal) coarse() refusal {
	if k.reason != auditfacts.ReasonSignIn && k.session == "" {
		k.reason = "several"
	}
	return refusal{reason: k.reason, caller: k.caller}
}

// record returns the audit record of a count.
func (k refusal) record(span *audit.Span) *audit.Record {
	rec := audit.Record{Kind: audit.KindRefusals, Time: span.To, Route: k.route, SourceIP: k.text(),
		Refusals: span}
	if k.reason != auditfacts.ReasonSignIn {
		rec.Decision = audit.Deny
	}

	if k.subject != "" {
		err := &auditfacts.CallerError{Subject: k.subject, Key: k.key}
		if k.session != "" {
			err.Revoked = &auditfacts.RevokedSession{ID: k.session, Email: k.email, Device: k.device}
		}
		auditfacts.AddCaller(&rec, err)
		rec.Actor.Email = k.email
	}
	return &rec
}

// NewRefusals returns a Refusals that writes to both s and logger, so that an administrator can find the
// request ID from an error page in either place. The caller must call Run.
func NewRefusals(s *Spool, logger *slog.Logger) *Refusals {
	return &Refusals{to: s, logger: logger, now: s.cfg.Now, counts: map[refusal]*audit.Span{},
		logged: map[limitKey]int{}}
}

// Record records and logs a refusal, or only counts it if this minute's limit has been reached. A refusal
// with a DecisionID is already recorded, so it is only logged. Record does not wait for the disk.
func (r *Refusals) Record(source netip.Addr, rec *audit.Record) {
	recorded := !rec.DecisionID.IsZero()
	key := limitKey{source: ratelimit.Network(source), recorded: recorded, session: callerOf(rec).session}
	if !recorded {
		key.subject = rec.Actor.Subject
	}

	if !r.mayLog(key) {
		if !recorded {
			r.countInstead(source, rec, "too many to record each")
		}
		return
	}
	if !recorded && r.append(rec) != nil {
		r.countInstead(source, rec, "the record could not be kept")
	}
	r.logger.Info("request not served", "request_id", rec.RequestID, "status", rec.Status, "host", rec.Host,
		"reason", rec.Reason)
}

func (r *Refusals) append(rec *audit.Record) error {
	if err := r.to.AdmitsAnonymous(); err != nil && rec.Actor.Subject == "" {
		return err
	}
	cut := rec.Clip()
	_, err := r.to.Append(&cut)
	return err
}

// mayLog reports whether the limits allow logging another refusal for k, and counts it if so.
func (r *Refusals) mayLog(k limitKey) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.logged[k] >= k.limit() || r.all >= maxOfAll {
		return false
	}
	r.logged[k]++
	r.all++
	return true
}

// Count adds a refusal to the aggregated counts without recording it individually.
func (r *Refusals) Count(source netip.Addr, route, reason string) {
	r.count(refusal{source: ratelimit.Network(source), route: route, reason: reason})
}

// countInstead counts a refusal that is not recorded individually. The count keeps the route and caller, so
// that searches for them still find it.
func (r *Refusals) countInstead(source netip.Addr, rec *audit.Record, reason string) {
	k := refusal{source: ratelimit.Network(source), route: rec.Route, reason: reason, caller: callerOf(rec)}
	if k.session != "" {
		k.reason = diag.CauseRevoked
	}
	r.count(k)
}

func (r *Refusals) count(k refusal) {
	now := r.now()
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.counts[k] == nil && len(r.counts) >= maxSources {
		k = k.coarse()
	}
	if r.counts[k] == nil && len(r.counts) >= 2*maxSources {
		k = refusal{reason: k.reason}.coarse()
	}

	span := r.counts[k]
	if span == nil {
		span = &audit.Span{Reason: k.reason, Route: k.route, From: now}
		r.counts[k] = span
	}
	span.Count++
	span.To = now
}

// Run appends the aggregated counts to the spool every minute, and once more when ctx is canceled. The spool
// must keep running until Run returns.
func (r *Refusals) Run(ctx context.Context) error {
	for range wait.Ticks(ctx, time.Minute) {
		r.flush()
	}
	r.flush()
	return nil
}

// flush appends the aggregated counts to the spool. Counts that the spool rejects are kept for the next
// minute.
func (r *Refusals) flush() {
	r.mu.Lock()
	counts := r.counts
	r.counts, r.logged, r.all = map[refusal]*audit.Span{}, map[limitKey]int{}, 0
	r.mu.Unlock()

	keys := slices.SortedFunc(maps.Keys(counts), func(a, b refusal) int {
		return cmp.Or(a.source.Addr().Compare(b.source.Addr()), cmp.Compare(a.route, b.route),
			cmp.Compare(a.reason, b.reason), cmp.Compare(a.key, b.key), cmp.Compare(a.session, b.session))
	})
	for i, k := range keys {
		if r.to.AdmitsAnonymous() != nil {
			r.flushTotals(keys[i:], counts)
			return
		}

		if _, err := r.to.Append(k.record(counts[k])); err != nil {
			r.logger.Warn("cannot write audit records for refused requests yet", "sources", len(keys)-i, "error", err)
			r.putBack(keys[i:], counts)
			return
		}
	}
}

// flushTotals appends the given counts without their sources and routes, which leaves very few records. It is
// used when anonymous requests have exhausted their share of the spool.
func (r *Refusals) flushTotals(keys []refusal, counts map[refusal]*audit.Span) {
	now := r.now()
	totals := map[refusal]*audit.Span{}
	for _, detailed := range keys {
		k := detailed.coarse()
		if totals[k] == nil {
			totals[k] = &audit.Span{Reason: k.reason, From: now, To: now}
		}

		totals[k].Count += counts[detailed].Count
		if counts[detailed].From.Before(totals[k].From) {
			totals[k].From = counts[detailed].From
		}
	}

	coarse := slices.Collect(maps.Keys(totals))
	for i, k := range coarse {
		if _, err := r.to.Append(k.record(totals[k])); err != nil {
			r.logger.Warn("cannot write audit records for refused requests yet", "sources", len(keys), "error", err)
			r.putBack(coarse[i:], totals)
			return
		}
	}
}

func (r *Refusals) putBack(keys []refusal, counts map[refusal]*audit.Span) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, k := range keys {
		old := counts[k]
		if newer := r.counts[k]; newer != nil {
			old.Count, old.To = old.Count+newer.Count, newer.To
		}
		r.counts[k] = old
	}
}

func (k refusal) text() string {
	switch {
	case !k.source.IsValid():
		return ""
	case k.source.IsSingleIP():
		return k.source.Addr().String()
	}
	return k.source.String()
}
