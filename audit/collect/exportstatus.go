package collect

import (
	"context"
	"sync"
	"time"

	"github.com/iapmesh/iapmesh/internal/wait"
)

const (
	// exportStalledAfter is how long records may wait without any delivery before an export is considered
	// stalled.
	exportStalledAfter = 90 * time.Second
	// exportTransit is how long a delivery may take before its records count as waiting.
	exportTransit = 2 * time.Second
)

// ExportStatus describes whether an export is keeping up with the audit log.
type ExportStatus struct {
	// Waiting counts the stored records that the receiver has not accepted. It is zero while the export keeps
	// up, even though a few records are in transit. After Run has returned, it includes those records.
	Waiting uint64
	// StalledSince is when the export stopped making progress, if records have waited 90 seconds without any
	// delivery. Otherwise it is zero.
	StalledSince time.Time
	// Err is the last failure since the last delivery, or nil.
	Err error
}

// Status returns the export's status. It does not wait for the disk or the receiver.
func (e *Exporter) Status() ExportStatus {
	p := &e.progress
	p.mu.Lock()
	defer p.mu.Unlock()

	s := ExportStatus{Waiting: p.waiting, Err: p.err}
	if !p.behindSince.IsZero() && p.now().Sub(p.idleSince) >= exportStalledAfter {
		s.StalledSince = p.idleSince
	}
	return s
}

// Drain waits until Run has delivered all stored records, the export fails, or ctx is canceled. Call it
// before stopping Run, because no other aggregator exports these records.
func (e *Exporter) Drain(ctx context.Context) {
	for range wait.NowAndTicks(ctx, exportPause/20) {
		if e.Status().Err != nil || e.waiting() == 0 {
			return
		}
	}
}

// countWaiting keeps ExportStatus.Waiting current until ctx is canceled. It has its own goroutine because
// counting takes locks that are held during disk writes, and because Run may be waiting for the receiver.
func (e *Exporter) countWaiting(ctx context.Context) {
	for range wait.Ticks(ctx, time.Second) {
		if e.progress.lagging() {
			e.progress.setWaiting(uint64(e.waiting()), false)
		}
	}
}

// exportProgress tracks the deliveries and failures of one export.
type exportProgress struct {
	now func() time.Time

	mu          sync.Mutex
	behindSince time.Time // when the export started to have pending work; zero if it is caught up
	idleSince   time.Time // the later of behindSince and the last delivery
	err         error
	waiting     uint64
	// A retry restarts its batch, so only records beyond the best earlier attempt count as progress.
	accepted, mostAccepted int
}

// watching wraps send to record its failures.
func (p *exportProgress) watching(
	send func(context.Context, []Entry) error,
) func(context.Context, []Entry) error {
	return func(ctx context.Context, entries []Entry) error {
		err := send(ctx, entries)
		if err != nil && ctx.Err() == nil {
			p.fail(err)
		}
		return err
	}
}

// attempt records the start of an attempt to deliver a batch.
func (p *exportProgress) attempt(first bool) {
	p.mu.Lock()
	defer p.mu.Unlock()

	p.fallBehind()
	p.accepted = 0
	if first {
		p.mostAccepted = 0
	}
}

// accept records that the receiver has accepted the next records of the batch.
func (p *exportProgress) accept(records int) {
	p.mu.Lock()
	defer p.mu.Unlock()

	p.accepted += records
	if p.accepted > p.mostAccepted {
		p.mostAccepted, p.idleSince, p.err = p.accepted, p.now(), nil
	}
}

func (p *exportProgress) fail(err error) {
	p.mu.Lock()
	defer p.mu.Unlock()

	p.fallBehind()
	p.err = err
}

// fallBehind marks the export as behind, unless it already is. The caller must hold p.mu.
func (p *exportProgress) fallBehind() {
	if p.behindSince.IsZero() {
		p.behindSince = p.now()
		p.idleSince = p.behindSince
	}
}

// catchUp records that the export has delivered everything that it found.
func (p *exportProgress) catchUp() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.behindSince, p.err, p.waiting = time.Time{}, nil, 0
}

// lagging reports whether the export is failing, or has been busy for longer than a normal delivery takes.
func (p *exportProgress) lagging() bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.err != nil || !p.behindSince.IsZero() && p.now().Sub(p.behindSince) >= exportTransit
}

// setWaiting updates the number of waiting records. Unless final is set, it ignores the count as stale if the
// export has caught up.
func (p *exportProgress) setWaiting(records uint64, final bool) {
	p.mu.Lock()
	defer p.mu.Unlock()

	if final || !p.behindSince.IsZero() {
		p.waiting = records
	}
}
