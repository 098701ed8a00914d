package txn

import (
	"bytes"
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/action"
	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/state"
)

// An audit record is pending from its commit until an aggregator has stored it (see shipped.go). The
// replicated state holds the records of one commit under a single key, as JSON lines.

const (
	// maxPending is how many commits may wait for space in the audit log. Any excess is dropped and recorded as
	// a gap.
	maxPending = 1000
	// minDeleteBatch is the minimum number of pending keys to delete in one commit while routine changes are
	// still queued.
	minDeleteBatch = 20
	// recordRoom is the space in bytes that a commit must leave for a truncated audit record.
	recordRoom = 16 << 10
	// writeTimeout limits how long an audit log write waits for a stalled disk.
	writeTimeout = 20 * time.Second
	gapReason    = "actions of the leader: its audit spool had no room"
)

// pendingKeys tracks this process's progress on each pending key, so that no audit record is written twice.
type pendingKeys struct {
	mu      sync.Mutex
	claimed map[string]bool        // keys that are being processed; guarded by mu
	written map[string]int         // number of records already in the audit log; guarded by mu
	safe    map[string]func() bool // result of ship for each fully written key; guarded by mu
	refusal error                  // see PendingRefused; guarded by mu
}

func (p *pendingKeys) setRefusal(err error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.refusal = err
}

// claim marks a key as being processed, and reports whether it was unclaimed.
func (p *pendingKeys) claim(key string) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.claimed == nil {
		p.claimed, p.written, p.safe = map[string]bool{}, map[string]int{}, map[string]func() bool{}
	}
	taken := p.claimed[key]
	p.claimed[key] = true
	return !taken
}

func (p *pendingKeys) release(keys ...string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, key := range keys {
		delete(p.claimed, key)
	}
}

// count increases a claimed key's number of written records by more, and returns the total.
func (p *pendingKeys) count(key string, more int) int {
	p.mu.Lock()
	defer p.mu.Unlock()
	if more > 0 {
		p.written[key] += more
	}
	return p.written[key]
}

// delivered marks a claimed key as delivered, meaning that all its audit records have been written. safe is
// the function returned by ship.
func (p *pendingKeys) delivered(key string, safe func() bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.safe[key] = safe
}

// safety returns the function that was passed to delivered for key, or nil if the key has not been delivered.
func (p *pendingKeys) safety(key string) func() bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.safe[key]
}

func (p *pendingKeys) deleted(keys []string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, key := range keys {
		delete(p.written, key)
		delete(p.safe, key)
	}
}

// pendingKey returns a new store key for pending records. The keys sort by time.
func pendingKey(at time.Time) string {
	return fmt.Sprintf("%s%016x-%s", state.PrefixAuditPending, at.UnixNano(), rand.Text()[:8])
}

// putPending encodes audit records as a store entry. It truncates the records that the audit log would
// truncate, and all records if the entry would exceed room bytes.
func putPending(key string, records []audit.Record, room int) store.Entry {
	encode := func(limit int) []byte {
		var lines []byte
		for _, r := range records {
			line := r.AppendJSON(nil)
			if len(line) > limit {
				clipped := r.Clip()
				line = clipped.AppendJSON(nil)
			}
			lines = append(append(lines, line...), '\n')
		}
		value, _ := proto.Marshal(wrapperspb.Bytes(lines)) // marshaling bytes cannot fail
		return value
	}

	value := encode(audit.MaxBody)
	if len(key)+len(value) > room {
		value = encode(0)
	}
	return store.Entry{Key: key, Value: value}
}

// pendingOf decodes the audit records in an entry. Each unreadable record is replaced with a gap record.
func (w *Writer) pendingOf(e store.Entry) []audit.Record {
	damaged := audit.Record{Kind: audit.KindGap, Time: w.Now(),
		Gap: &audit.Span{Count: 1, Reason: "an action of the leader: its record is damaged"}}
	var lines wrapperspb.BytesValue
	if proto.Unmarshal(e.Value, &lines) != nil || len(lines.Value) == 0 {
		return []audit.Record{damaged}
	}
	var records []audit.Record
	for line := range bytes.Lines(lines.Value) {
		r, err := audit.Decode(bytes.TrimSpace(line))
		if err != nil {
			r = damaged
		}
		records = append(records, r)
	}
	return records
}

// write writes a record to the audit log. It continues even if ctx is canceled.
func (w *Writer) write(ctx context.Context, r audit.Record) error {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), writeTimeout)
	defer cancel()
	return w.AuditLog.Record(ctx, &r)
}

// deliver writes a claimed key's audit records to the audit log, skipping any that were already written.
func (w *Writer) deliver(ctx context.Context, key string, at store.Revision, records []audit.Record) error {
	for _, r := range records[min(w.pending.count(key, 0), len(records)):] {
		r = withRevision(r, at)
		if w.Now().Sub(r.Time).Abs() > keyring.Skew {
			r = markLate(r, key)
		}
		if err := w.write(ctx, r); err != nil {
			return err
		}
		w.pending.count(key, 1)
	}
	if w.pending.safety(key) == nil {
		w.pending.delivered(key, w.ship())
	}
	return nil
}

// withRevision returns r with the commit's revision added, unless r already has a revision.
func withRevision(r audit.Record, at store.Revision) audit.Record {
	if r.Kind == audit.KindGap || r.Detail["revision"] != "" {
		return r
	}

	r = r.With("revision", at.String())
	r.Revision = audit.Revision(at) // includes the term, so that a later leader can detect a lost commit
	return r
}

// markLate marks a record that is written later than its action by adding the "of" detail. Verifiers of all
// releases allow a record with that detail to be older than the records around it.
func markLate(r audit.Record, key string) audit.Record {
	if r.Detail["of"] != "" {
		return r
	}
	return r.With("of", key)
}

// deletePending deletes claimed keys and writes puts in one commit. It skips the usual commit checks, because
// it changes nothing that nodes enforce.
func (w *Writer) deletePending(ctx context.Context, keys []string, puts ...store.Entry) error {
	term, err := w.RequireLeader()
	if err != nil || len(keys) == 0 {
		return err
	}
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), showTimeout)
	defer cancel()
	at, err := w.Store.Commit(ctx, store.Txn{Term: term, Deletes: keys, Puts: puts})
	if err == nil {
		_, err = w.Source.WaitRevision(ctx, at)
	}
	if err != nil {
		w.markStale()
		return fmt.Errorf("delete pending audit records: %w", err)
	}
	w.pending.deleted(keys)
	return nil
}

// WritePending is a leader task that moves pending records from the replicated state to the audit log.
// Records stay pending if the log was full, or if an earlier leader stopped before moving them. If that
// leader had written a record but not yet deleted it, the record appears in both leaders' logs with the same
// time and revision.
func (w *Writer) WritePending(ctx context.Context, _ *state.View) error {
	if err := w.CatchUp(ctx); err != nil {
		return err
	}
	entries, _, err := w.Store.List(ctx, state.PrefixAuditPending)
	if err != nil {
		return err
	}

	var done []string
	var refusal error
	waits := func(key string) bool {
		safe := w.pending.safety(key)
		return safe != nil && len(entries)-len(done) <= maxUnshipped && !safe()
	}

	for _, listed := range entries {
		if waits(listed.Key) {
			continue
		}
		e, ok := w.claimPending(ctx, listed.Key)
		if !ok {
			continue
		}
		defer w.pending.release(e.Key)

		records := w.pendingOf(e)
		for i, r := range records {
			records[i] = markLate(r, e.Key)
		}
		if refusal = w.deliver(ctx, e.Key, e.Revision, records); refusal != nil {
			break
		}

		if !waits(e.Key) {
			done = append(done, e.Key)
		}
		if len(done) == BatchSize {
			break
		}
	}

	w.pending.setRefusal(refusal)
	if refusal != nil && len(done) == 0 && len(entries) > maxPending {
		return errors.Join(refusal, w.dropPending(ctx, entries))
	}
	if len(done) < minDeleteBatch && w.Queued() > 0 {
		return refusal
	}
	return errors.Join(refusal, w.deletePending(ctx, done))
}

// claimPending claims a key and rereads its entry, because the action may have finished since the key was
// listed.
func (w *Writer) claimPending(ctx context.Context, key string) (store.Entry, bool) {
	if !w.pending.claim(key) {
		return store.Entry{}, false
	}
	e, err := w.Store.Get(ctx, key)
	if err != nil {
		w.pending.release(key)
	}
	return e, err == nil
}

// inDropOrder sorts pending entries so that the least valuable come first. Administrators' actions come last,
// so that nodes and users cannot push them out. Within a rank, the most repeated action comes first, so that
// a script cannot push out a one-time event.
func (w *Writer) inDropOrder(entries []store.Entry) []store.Entry {
	type class struct {
		rank   int
		action string
	}
	type place struct{ rank, newer int }
	places, seen := map[string]place{}, map[class]int{}

	for _, e := range slices.Backward(entries) {
		r := w.pendingOf(e)[0]
		of := class{action: r.Detail["action"]}
		switch by := r.Actor.Subject; {
		case r.Kind == audit.KindGap:
		case strings.HasPrefix(by, "admin/"), of.action == action.RecoverOwner.Row().Name:
			of.rank = 3
		case by == "leader" || strings.HasPrefix(by, "node/"):
			of.rank = 1
		default:
			of.rank = 2
		}

		places[e.Key] = place{of.rank, seen[of]}
		seen[of]++
	}

	return slices.SortedStableFunc(slices.Values(entries), func(a, b store.Entry) int {
		x, y := places[a.Key], places[b.Key]
		return cmp.Or(cmp.Compare(x.rank, y.rank), cmp.Compare(y.newer, x.newer))
	})
}

// dropPending replaces excess pending records with a gap record that counts them, to bound the size of the
// replicated state.
func (w *Writer) dropPending(ctx context.Context, entries []store.Entry) error {
	entries = w.inDropOrder(entries)
	gap := audit.Span{Reason: gapReason, From: w.Now()}
	var keys []string

	for _, listed := range entries {
		if len(keys) == min(len(entries)-maxPending+1, batchOps) { // drop one extra to make room for the gap
			break
		}

		e, ok := w.claimPending(ctx, listed.Key)
		if !ok {
			continue
		}
		defer w.pending.release(e.Key)

		keys = append(keys, e.Key)
		records := w.pendingOf(e)
		for _, r := range records[min(w.pending.count(e.Key, 0), len(records)):] {
			span := cmp.Or(r.Gap, &audit.Span{Count: 1, From: r.Time, To: r.Time})
			gap.Count += span.Count
			gap.From = slices.MinFunc([]time.Time{gap.From, span.From}, time.Time.Compare)
			gap.To = slices.MaxFunc([]time.Time{gap.To, span.To}, time.Time.Compare)
		}
	}

	// Give the gap a key that sorts first, because the audit log reserves more space for gaps than for other
	// records.
	return w.deletePending(ctx, keys, putPending(pendingKey(time.Unix(0, 0)),
		[]audit.Record{{Kind: audit.KindGap, Time: w.Now(), Gap: &gap}}, store.MaxBytes))
}

// PendingRefused returns the error from the last attempt to write a pending record to the audit log, or nil
// if that attempt succeeded.
func (w *Writer) PendingRefused() error {
	w.pending.mu.Lock()
	defer w.pending.mu.Unlock()
	return w.pending.refusal
}
