package collect

import (
	"bytes"
	"cmp"
	"crypto/ed25519"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/atomicfile"
	"github.com/iapmesh/iapmesh/internal/fault"
)

const (
	// maxCopyLanes limits the copy lanes of a run. A lane is added only when older records arrive after newer
	// ones.
	maxCopyLanes = 64
	// maxUnused is the number of unverified or unrequested parts that one response may contain. The other parts
	// are still accepted, so that corruption on the peer's disk does not block the records after it.
	maxUnused = 32
)

// part holds the records between an edge and the checkpoint that proves them. A marker is a part without
// records.
type part struct {
	from, to *audit.Tree
	records  []byte // the encoded record frames
	note     []byte
	deleted  time.Time // for a marker, when the preceding records were deleted
	stored   time.Time // when an aggregator first received the records from their node
}

// receiver verifies and stores the response to one FetchRanges call. It treats the response as untrusted.
type receiver struct {
	*Copier
	peer   string
	run    runKey
	key    ed25519.PublicKey // public key of the run's node
	wanted ranges
	// expired is the retention cutoff: records stored at or before this time would be deleted immediately.
	expired  time.Time
	replaces string // path of a damaged segment whose records are treated as missing

	open    *part // the current part; if nil, frames are skipped until the next edge
	bytes   int   // bytes received since the last verified part
	markers int
	unused  int    // number of parts that were started but not accepted
	next    uint64 // seq of the first record after the last accepted part
	proved  []part // verified parts waiting to be stored
	refusal error  // the error for the first rejected part
}

// receive processes one message. It reports whether the message completed any verified part.
func (r *receiver) receive(data []byte) (progress bool, err error) {
	for len(data) > 0 && err == nil {
		f, n, decodeErr := audit.DecodeFrame(data)
		r.bytes += n
		switch {
		case decodeErr != nil || n == 0 || f.Run != r.run.run:
			err = fault.New(fault.Invalid, "its response is damaged or belongs to another run")
		case r.bytes > r.a.cfg.MaxPending+2*audit.MaxNote || r.unused > maxUnused:
			err = cmp.Or[error](r.refusal, fault.New(fault.Exhausted, "too much of its response is unverified"))
		default:
			r.frame(f, data[:n])
		}
		data = data[n:]
	}

	if len(r.proved) == 0 {
		return false, err
	}
	proved := r.proved
	r.proved = nil
	return true, cmp.Or(r.store(proved), err)
}

func (r *receiver) frame(f audit.Frame, raw []byte) {
	p := r.open
	switch {
	case f.Kind == audit.EdgeFrame:
		r.unused++ // decremented when the part is verified
		tree, err := f.Tree()
		if err != nil {
			r.refuse(err)
			return
		}
		r.open = &part{from: tree, to: tree.Clone(), deleted: f.DeletedAt()}
	case p == nil:
	case f.Seq != p.to.Size():
		r.refuse(fault.New(fault.Invalid, "record %d is missing", p.to.Size()))
	case f.Kind == audit.RecordFrame:
		p.to.Append(audit.LeafHash(f.Body))
		p.records = append(p.records, raw...)
	default:
		p.note = bytes.Clone(f.Body)
		if err := r.verify(p); err != nil {
			r.refuse(err)
			return
		}
		r.proved, r.open, r.bytes = append(r.proved, *p), nil, 0
		r.unused--
	}
}

func (r *receiver) refuse(err error) {
	r.a.metrics.refusedCopies.Inc()
	r.open = nil
	if r.refusal == nil {
		r.refusal = err
	}
}

// verify checks a part's checkpoint and countersignature, and sets p.stored.
func (r *receiver) verify(p *part) error {
	first, next := p.from.Size(), p.to.Size()
	if marker := !p.deleted.IsZero(); marker {
		if r.markers++; first < next || r.markers > 2 || !r.wanted.overlap(0, next) {
			return fault.New(fault.Invalid, "unexpected marker at record %d", first)
		}
	} else if next <= r.next || !r.wanted.overlap(first, next) {
		return fault.New(fault.Invalid, "the records before %d were not requested", next)
	}

	c, err := audit.OpenCheckpoint(p.note, r.run.node, r.key)
	if err != nil {
		return err
	}
	if c.Mesh != r.a.cfg.Mesh || c.Run != r.run.run || c.Size != next || c.Root != p.to.Root() {
		return fault.New(fault.Denied, "the records before %d do not match what the node signed", next)
	}

	aggregator, countersigned := lastSignature(p.note)
	key, err := r.cfg.AggregatorKey(aggregator)
	// Return Denied, because NotFound is never reported and would hide that the records have only one copy.
	if err != nil {
		return fault.New(fault.Denied, "countersignature at %d: %w", next, err)
	}
	if p.stored, err = audit.VerifyCountersignature(countersigned, aggregator, key); err != nil {
		return err
	}

	// An aggregator can countersign with any time, so do not let it make records older than the node's own
	// checkpoint.
	now := r.a.cfg.Clock.Read().Latest
	if c.Time.After(p.stored) && c.Time.Before(now.Add(maxAhead)) {
		p.stored = c.Time
	}
	if p.stored.After(now) {
		p.stored = now
	}

	if first < next {
		r.next = next
	}
	return nil
}

// lastSignature returns the name of a note's last signer, and the note with only that signature, which
// carries the records' storage time. It verifies nothing.
func lastSignature(note []byte) (node string, singleSigned []byte) {
	line := note[1+bytes.LastIndexByte(bytes.TrimSuffix(note, []byte("\n")), '\n'):]
	if fields := strings.Fields(string(line)); len(fields) == 3 {
		node = fields[1][1+strings.LastIndexByte(fields[1], '/'):]
	}
	text, _, _ := bytes.Cut(note, []byte("\n\n"))
	return node, slices.Concat(text, []byte("\n\n"), line)
}

// expiredBy returns the cutoff up to which retention would delete a file immediately. It returns the zero
// time if retention would delete nothing.
func (a *Aggregator) expiredBy() time.Time {
	a.mu.Lock()
	defer a.mu.Unlock()
	if old := a.cfg.Clock.Confirmed().Add(-a.cfg.Keep); a.cfg.Keep > 0 && old.After(a.excess) {
		return old
	}
	return a.excess
}

// noteExcess records the time up to which files were deleted to enforce the store's size limit.
func (a *Aggregator) noteExcess(until time.Time) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if until.After(a.excess) {
		a.excess = until
	}
}

// store writes the parts that are still missing. Another aggregator may have supplied some of them in the
// meantime.
func (r *receiver) store(parts []part) error {
	r.writing.Lock()
	defer r.writing.Unlock()
	h, err := r.a.holdingWithout(r.run, r.replaces)
	if err != nil {
		return err
	}

	var expired, deleted *part
	var lacking []part
	unneeded := h.needless()
	for _, p := range parts {
		switch size := p.to.Size(); {
		case !p.stored.After(r.expired):
			if size > h.expired {
				expired, h.expired = &p, size
			}
		case !p.deleted.IsZero():
			if size > h.deleted {
				deleted, h.deleted = &p, size
			}
		case len(ranges{{p.from.Size(), size}}.without(unneeded)) > 0:
			lacking = append(lacking, p)
		}
	}

	if expired == nil && deleted == nil && lacking == nil {
		return nil
	}
	defer r.a.changes.note(r.run)
	if err := cmp.Or(r.mark(expiredLane, expired), r.mark(deletedLane, deleted)); err != nil {
		return err
	}

	for len(lacking) > 0 {
		// Batch consecutive parts into one write and sync. A file has a single age, so a batch spans less than an
		// hour.
		n := 1
		for n < len(lacking) && sameTree(lacking[n-1].to, lacking[n].from) &&
			lacking[n].stored.Sub(lacking[0].stored) < time.Hour {
			n++
		}
		if err := r.append(lacking[:n]); err != nil {
			return err
		}
		lacking = lacking[n:]
	}
	return nil
}

func sameTree(a, b *audit.Tree) bool { return a.Size() == b.Size() && a.Root() == b.Root() }

// append stores consecutive parts in the first copy lane that has not advanced beyond them.
func (r *receiver) append(parts []part) error {
	for i := 1; i <= maxCopyLanes; i++ {
		l, err := r.a.lane(runKey{r.run.node, r.run.run, copyPrefix + strconv.Itoa(i)})
		if err != nil {
			return err
		}
		taken, err := l.appendCopy(parts, r.a.cfg.Now())
		if err != nil {
			r.a.evictLane(l)
			return err
		}
		if taken {
			r.a.metrics.copied.Add(float64(parts[len(parts)-1].to.Size() - parts[0].from.Size()))
			return nil
		}
	}
	return fault.New(fault.Exhausted, "its copies arrived out of order %d times", maxCopyLanes)
}

// appendCopy stores consecutive parts, unless the lane has advanced beyond them or ends with a different
// history. It sets the file's modification time to the time of its newest records, because retention and
// searches rely on that time.
func (l *runLog) appendCopy(parts []part, now time.Time) (taken bool, err error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.closed {
		return false, l.errClosed()
	}

	from := parts[0].from
	if l.tree.Size() >= from.Size() && !sameTree(l.tree, from) {
		return false, nil
	}

	defer func() { _ = l.closeFile() }() // the data has already been synced
	if l.tree.Size() < from.Size() {
		l.tree = from
		if err := l.begin(); err != nil {
			return false, err
		}
	}

	var raw []byte
	for _, p := range parts {
		raw = audit.AppendFrame(append(raw, p.records...), p.checkpoint(l.run))
		raw = audit.AppendFrame(raw, audit.EdgeOf(l.run, p.to))
		if p.stored.After(l.notedAt) {
			l.notedAt = p.stored
		}
	}

	if err := l.rotateDaily(l.notedAt); err != nil {
		return false, err
	}
	if err := l.append(raw, true); err != nil {
		return false, err
	}

	l.tree, l.copiedAt = parts[len(parts)-1].to, now
	if err := os.Chtimes(l.segments[len(l.segments)-1].path, time.Time{}, l.notedAt); err != nil {
		return false, fault.New(fault.Unavailable, "store run %s of %s: %w", l.run, l.node, err)
	}
	return true, nil
}

func (p *part) checkpoint(run audit.Run) audit.Frame {
	return audit.Frame{Kind: audit.CheckpointFrame, Run: run, Seq: p.to.Size(), Body: p.note}
}

// mark stores a marker for all records up to the end of p. It does nothing if p is nil.
func (r *receiver) mark(lane string, p *part) error {
	if p == nil {
		return nil
	}
	l, err := r.a.lane(runKey{r.run.node, r.run.run, lane})
	if err != nil {
		return err
	}
	if now := r.a.cfg.Now(); p.deleted.IsZero() || p.deleted.After(now) {
		p.deleted = now
	}
	if lane == deletedLane {
		r.a.cfg.Logger.Info("another aggregator has already deleted audit records that were never replicated "+
			"to this one", "aggregator",
			r.peer, "peer", l.node, "run", l.run.String(), "to", p.to.Size()-1)
	}
	return l.replaceMarker(p)
}

// replaceMarker replaces the only file of a lane that holds just a marker.
func (l *runLog) replaceMarker(p *part) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.closed {
		return l.errClosed()
	}

	data := audit.AppendFrame(nil, audit.DeletedEdge(l.run, p.to, p.deleted))
	data = audit.AppendFrame(data, p.checkpoint(l.run))
	path, run := filepath.Join(l.dir, fmt.Sprintf("%020d%s", p.to.Size(), deletedSuffix)), filepath.Dir(l.dir)
	err := os.MkdirAll(l.dir, 0o700)
	if err == nil {
		err = atomicfile.SyncDir(filepath.Join(run, "..", ".."), filepath.Dir(run), run)
	}
	if err == nil {
		err = atomicfile.Write(path, data, 0o600)
	}
	if err != nil {
		return fault.New(fault.Unavailable, "store run %s of %s: %w", l.run, l.node, err)
	}

	left := slices.DeleteFunc(l.segments, func(s segment) bool {
		return s.path == path || os.Remove(s.path) == nil // a leftover older marker is harmless
	})
	l.tree, l.segments = p.to, append(left, segment{path, int64(len(data)), l.archive})
	return nil
}
