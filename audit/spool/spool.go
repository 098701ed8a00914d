package spool

import (
	"context"
	"fmt"
	"path/filepath"
	"strings"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/wait"
)

// maxPending bounds what waits in memory for a disk that does not keep up.
const maxPending = 16 << 20

// Spool is a node's durable queue of records. All its methods may be called concurrently.
type Spool struct {
	cfg      Config
	metrics  *metrics
	unlock   func() error
	encoders *sync.Pool

	// of the committing goroutine alone, once Open has returned; it changes run with mu held
	run       audit.Run
	tree      *audit.Tree // over what is durable
	persisted uint64      // size of the last checkpoint among the frames

	wake    chan struct{} // commit now
	linger  *time.Timer   // commit then
	due     chan struct{} // a checkpoint now
	prepare chan struct{} // another segment may be needed

	anonymous anonymousBacklog

	mu       sync.Mutex
	segments []*segment  // oldest first; the last is the tail, to which frames are appended
	ahead    []*segment  // prepared, to become the tail in turn
	index    uint64      // of the segment made last
	off      int64       // where in the tail the next frame goes
	runName  string      // of run, as text
	seq      uint64      // of the next record
	leaving  *audit.Tree // begin another run, after so much of this one; nil: go on
	work     *work       // appended, not yet taken by the committing goroutine
	spare    *work       // to reuse
	poison   error
	noRoom   error // why no segment could be prepared
	closed   bool
	unseen   int           // bytes that became durable since readers were woken
	latest   []byte        // the newest checkpoint
	signedAt time.Time     // of latest
	changed  chan struct{} // closed and replaced to wake the readers
	acks     map[audit.Run]ack
	// Since when records have waited without any being acknowledged; zero: none waits.
	waits     time.Time
	roots     map[position]audit.Hash // of checkpoints handed out and not acknowledged
	gaps      map[gapKey]*audit.Span
	hastening []chan struct{} // closed after the next checkpoint
}

// work is what the next commit writes: chunks for one or more segments.
type work struct {
	batch  *batch
	chunks []chunk
	bytes  int
}

// chunk is frames that follow each other in one segment.
type chunk struct {
	seg    *segment
	at     int64
	edge   int // bytes at the beginning of buf kept for the edge frame, if the chunk opens its segment
	buf    []byte
	leaves []audit.Hash
}

// Append gives the record its place; the Ticket tells when it is durable. It is written when somebody waits
// for it or for another one, and within 25 ms if nobody does. Node, Region and Time are filled in where they
// are empty. The record may be changed by the caller as soon as Append has returned. Errors: Exhausted if
// there is no room, Unavailable if the spool is poisoned or closed; then nothing was recorded.
func (s *Spool) Append(r *audit.Record) (Ticket, error) {
	s.complete(r)
	e := s.encoders.Get().(*encoder)
	defer s.encoders.Put(e)
	frame, leaf := e.encode(r)

	keep := s.keepFree(r)
	s.mu.Lock()
	if err := s.admit(int64(len(frame)), keep); err != nil {
		s.mu.Unlock()
		s.metrics.refused.Inc()
		return Ticket{}, err
	}
	t := Ticket{spool: s, batch: s.work.batch, run: s.runName, seq: s.seq}
	audit.Frame{Run: s.run, Seq: s.seq}.Seal(frame)
	c := s.place(frame)
	c.leaves = append(c.leaves, leaf)
	s.seq++
	s.chargeAnonymous(charge{c.seg, s.seq, anonymousCost(r, len(frame)-audit.FrameHeader)})
	s.mu.Unlock()
	return t, nil
}

func (s *Spool) complete(r *audit.Record) {
	if r.Node == "" {
		r.Node = s.cfg.Node
	}
	if r.Region == "" {
		r.Region = s.cfg.Region
	}
	if r.Time.IsZero() {
		r.Time = s.cfg.Now()
	}
}

// Admits returns the error with which Append would refuse the record now; nil if it would take it.
func (s *Spool) Admits(r audit.Record) error {
	s.complete(&r)
	e := s.encoders.Get().(*encoder)
	defer s.encoders.Put(e)
	frame, _ := e.encode(&r)
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.admit(int64(len(frame)), s.keepFree(&r))
}

// keepFree is how much room a record must leave. A flood of one sort cannot take the room of those above it.
func (s *Spool) keepFree(r *audit.Record) int64 {
	switch {
	case r.Kind == audit.KindGap || r.Kind == audit.KindRun:
		return 0
	case ofLeader(r):
		return s.cfg.Reserve / 8
	case r.Privileged():
		return s.cfg.Reserve / 2
	}
	return s.cfg.Reserve
}

// ofLeader reports whether a record is of what an administrator or the leader has done. Users and strangers
// can cause any number of sign-outs and refusals, and viewers any number of searches, so these are not.
func ofLeader(r *audit.Record) bool {
	switch r.Kind {
	case audit.KindAdmin:
		return r.Decision != audit.Deny && !r.IsSearch()
	case audit.KindRotation:
		return true
	case audit.KindRevocation:
		return r.Detail["action"] != "revoke.session" || !strings.HasPrefix(r.Actor.Subject, "node/")
	case audit.KindJoin:
		return r.Detail["decision"] != "refused"
	}
	return false
}

// admit reports whether a frame of n bytes fits and leaves keep bytes free. Only segments that exist count,
// so that what was admitted can never meet a full disk.
func (s *Spool) admit(n, keep int64) error {
	switch {
	case s.poison != nil:
		return s.poison
	case s.closed:
		return fault.New(fault.Unavailable, "audit spool is closed")
	case s.work.bytes > maxPending:
		return fault.New(fault.Exhausted, "audit spool: the disk is too slow: %d bytes wait to be written",
			s.work.bytes)
	}
	fits := s.off+n <= s.capacity()
	if room := s.room(); room-n < keep || (!fits && len(s.ahead) == 0) {
		if s.noRoom != nil {
			return fault.New(fault.Exhausted, "audit spool: %d bytes are free, and another segment cannot be "+
				"created: %w", room, s.noRoom)
		}
		return fault.New(fault.Exhausted, "audit spool is full: %d of %d bytes are free; connect an "+
			"aggregator, or raise audit.max_bytes", room, s.cfg.MaxBytes)
	}
	return nil
}

// capacity is the end of the room for records in a segment.
func (s *Spool) capacity() int64 { return s.cfg.SegmentBytes - noteRoom }

// room is how many bytes of frames fit into the segments that exist.
func (s *Spool) room() int64 {
	room := s.capacity() - s.off
	// Less what edges take, and what a segment loses because frames are not split.
	room += int64(len(s.ahead)) * (s.capacity() - audit.MaxFrame)
	return max(room, 0)
}

// place puts a frame at the end of the tail, or of the next segment if it does not fit. What is placed was
// admitted, or is a checkpoint, for which each segment keeps room.
func (s *Spool) place(frame []byte) *chunk {
	if s.off+int64(len(frame)) > s.capacity() && len(s.ahead) > 0 {
		s.segments = append(s.segments, s.ahead[0])
		s.ahead, s.off = s.ahead[1:], 0
		wait.Signal(s.prepare)
	}
	tail := s.segments[len(s.segments)-1]
	w := s.work
	if len(w.chunks) == 0 {
		s.linger.Reset(lingerFor)
	}
	if n := len(w.chunks); n == 0 || w.chunks[n-1].seg != tail {
		w.chunks = grow(w.chunks)
		c := &w.chunks[n]
		c.seg, c.at, c.edge = tail, s.off, 0
		if s.off == 0 {
			c.edge = edgeSize(s.seq)
			c.buf = append(c.buf, make([]byte, c.edge)...)
			s.off = int64(c.edge)
			tail.run, tail.first, tail.seqEnd = s.run, s.seq, s.seq
		}
	}
	c := &w.chunks[len(w.chunks)-1]
	c.buf = append(c.buf, frame...)
	w.bytes += len(frame)
	s.off += int64(len(frame))
	return c
}

// grow appends a chunk, reusing the buffers of one that was there before.
func grow(chunks []chunk) []chunk {
	if n := len(chunks); n < cap(chunks) {
		chunks = chunks[:n+1]
		chunks[n].buf, chunks[n].leaves = chunks[n].buf[:0], chunks[n].leaves[:0]
		return chunks
	}
	return append(chunks, chunk{})
}

// Run commits what is appended, signs checkpoints and prepares segments, until ctx ends; then it commits what
// is left and releases the directory. It returns an error only if that last part went wrong.
func (s *Spool) Run(ctx context.Context) error {
	var g errgroup.Group
	stopped, stop := context.WithCancel(ctx)
	g.Go(func() error {
		defer stop()
		return s.commitLoop(ctx)
	})
	g.Go(func() error {
		s.prepareLoop(stopped)
		return nil
	})
	err := g.Wait()
	if closeErr := s.Close(); err == nil {
		err = closeErr
	}
	if err != nil {
		return fmt.Errorf("close audit spool %s: %w", s.cfg.Dir, err)
	}
	return nil
}

// Close releases the directory of a spool that does not run, as if the process had been killed. Run calls it
// at its end; it may be called again.
func (s *Spool) Close() error {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.closed = true
	if s.unlock == nil {
		return nil
	}
	for _, seg := range s.segments {
		seg.file.Close()
	}
	for _, seg := range s.ahead {
		seg.file.Close()
	}
	err := s.unlock()
	s.unlock = nil
	return err
}

// Healthy returns nil if ordinary records are accepted, else why not.
func (s *Spool) Healthy() error {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.admit(audit.MaxFrame, s.cfg.Reserve)
}

// RunName is the run that this spool writes, as IDs carry it.
func (s *Spool) RunName() string {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.runName
}

// Depth is the number of durable records that no aggregator has acknowledged.
func (s *Spool) Depth() uint64 {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.depth()
}

func (s *Spool) depth() (n uint64) {
	for _, seg := range s.segments {
		if from := max(seg.first, s.acks[seg.run].Next); seg.seqEnd > from {
			n += seg.seqEnd - from
		}
	}
	return n
}

// Fullness is the share of the room for records that is taken, from 0 to 1.
func (s *Spool) Fullness() float64 {
	s.mu.Lock()
	defer s.mu.Unlock()
	tail := s.segments[len(s.segments)-1]
	return float64(s.held()-tail.size+s.off) / float64(s.cfg.MaxBytes)
}

// MaxBytes is the size that all segments together may have.
func (s *Spool) MaxBytes() int64 { return s.cfg.MaxBytes }

// Bytes is the size of the segments on disk.
func (s *Spool) Bytes() int64 {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.held() + int64(len(s.ahead))*s.cfg.SegmentBytes
}

// held is the size of the segments that hold records. The caller holds mu.
func (s *Spool) held() (n int64) {
	for _, seg := range s.segments {
		n += seg.size
	}
	return n
}

// poisonWith stops the spool for good: after a write or a sync that failed, nobody knows what the disk holds.
func (s *Spool) poisonWith(err error) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.poison == nil {
		s.poison = fault.New(fault.Unavailable, "audit spool does not accept records until the node is "+
			"restarted, since a write failed: %w", err)
		s.metrics.poisoned.Set(1)
		s.cfg.Logger.Error("a write to the audit spool failed: no more records are accepted; check the disk, "+
			"then restart the node", "dir", s.cfg.Dir, "error", err)
	}
	return s.poison
}

func (s *Spool) path(name string) string { return filepath.Join(s.cfg.Dir, name) }

// notify wakes the readers: at each checkpoint, before which an aggregator can prove nothing, and in between
// only for as much as makes a good message. The caller holds mu.
func (s *Spool) notify() {
	s.unseen = 0
	close(s.changed)
	s.changed = make(chan struct{})
}

const (
	checkpointEvery = time.Second
	idleEvery       = time.Minute           // between checkpoints, once an aggregator has all records
	lingerFor       = 20 * time.Millisecond // leaves the disk 5 ms of the 25 that Append promises
)
