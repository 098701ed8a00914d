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
	"github.com/iapmesh/iapmesh/internal/auditfacts"
	"github.com/iapmesh/iapmesh/internal/ratelimit"
	"github.com/iapmesh/iapmesh/internal/wait"
)

// These limits apply per minute.
const (
	// maxSources limits the distinct counters, which are keyed by source, route and reason. Further refusals
	// share one counter.
	maxSources  = 1024
	maxOfSource = 60   // individually logged refusals per source
	maxOfAll    = 3000 // individually logged refusals across all sources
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
}

type refusal struct {
	source        netip.Prefix
	route, reason string
	key, caller   string // set for a service token with a valid signature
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
	if !r.mayLog(limitKey{ratelimit.Network(source), recorded}) {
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
	if r.logged[k] >= maxOfSource || r.all >= maxOfAll {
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

// countInstead counts a refusal that is not recorded individually. The count keeps the route and key, so that
// searches for them still find it.
func (r *Refusals) countInstead(source netip.Addr, rec *audit.Record, reason string) {
	r.count(refusal{source: ratelimit.Network(source), route: rec.Route, reason: reason,
		key: rec.Detail[auditfacts.DetailKey], caller: rec.Detail[auditfacts.DetailCaller]})
}

func (r *Refusals) count(k refusal) {
	now := r.now()
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.counts[k] == nil && len(r.counts) >= maxSources {
		k = refusal{reason: "several"}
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
			cmp.Compare(a.reason, b.reason), cmp.Compare(a.key, b.key))
	})
	for i, k := range keys {
		if r.to.AdmitsAnonymous() != nil {
			r.flushTotal(keys[i:], counts)
			return
		}

		rec := audit.Record{Kind: audit.KindRefusals, Time: counts[k].To, Route: k.route, SourceIP: k.text(),
			Decision: audit.Deny, Refusals: counts[k]}
		if k.key != "" {
			rec.Detail = map[string]string{auditfacts.DetailKey: k.key, auditfacts.DetailCaller: k.caller}
		}
		if _, err := r.to.Append(&rec); err != nil {
			r.logger.Warn("refused requests are not recorded yet", "sources", len(keys)-i, "error", err)
			r.putBack(keys[i:], counts)
			return
		}
	}
}

// flushTotal appends a single record that sums the given counts. It is used when anonymous requests have
// exhausted their share of the spool.
func (r *Refusals) flushTotal(keys []refusal, counts map[refusal]*audit.Span) {
	now := r.now()
	total := &audit.Span{Reason: "several", From: now, To: now}
	for _, k := range keys {
		total.Count += counts[k].Count
		if counts[k].From.Before(total.From) {
			total.From = counts[k].From
		}
	}

	rec := audit.Record{Kind: audit.KindRefusals, Time: now, Decision: audit.Deny, Refusals: total}
	if _, err := r.to.Append(&rec); err != nil {
		r.logger.Warn("refused requests are not recorded yet", "sources", len(keys), "error", err)
		r.putBack(keys, counts)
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
