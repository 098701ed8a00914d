package collect

import (
	"bytes"
	"context"
	"errors"
	"io"
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/fault"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// Limits on the runs and ranges in a ListRanges response, which must fit in one message.
const (
	maxListedRuns   = 1000
	maxListedRanges = 50_000
)

// ListRanges implements AuditCopyService.
func (c *Copier) ListRanges(
	ctx context.Context, req *iapmeshv1.ListRangesRequest,
) (*iapmeshv1.ListRangesResponse, error) {
	if err := c.cfg.Admit(ctx); err != nil {
		return nil, fault.ToStatus(err)
	}
	changes, err := c.a.changesAfter(req.GetPosition())
	if err != nil {
		return nil, fault.ToStatus(err)
	}

	out, listed := &iapmeshv1.ListRangesResponse{Position: req.GetPosition()}, 0
	for _, change := range changes {
		if out.More = len(out.Runs) == maxListedRuns || listed > maxListedRanges; out.More {
			break
		}
		h, err := c.a.holding(change.run)
		if err != nil {
			return nil, fault.ToStatus(err)
		}
		out.Runs = append(out.Runs, &iapmeshv1.RunRanges{Node: change.run.node, Run: change.run.run.String(),
			Ranges: h.records.message(), DeletedBefore: h.deleted})
		out.Position, listed = change.position, listed+len(h.records)
	}
	return out, nil
}

// FetchRanges implements AuditCopyService. The caller's authorization is checked again before each message.
func (c *Copier) FetchRanges(
	req *iapmeshv1.FetchRangesRequest, stream iapmeshv1.AuditCopyService_FetchRangesServer,
) error {
	if err := c.cfg.Admit(stream.Context()); err != nil {
		return fault.ToStatus(err)
	}
	run, err := parseRunKey(req.GetNode(), req.GetRun())
	if err != nil {
		return fault.ToStatus(err)
	}
	s := &sender{Copier: c, run: run, stream: stream, wanted: rangesOf(req.GetRanges())}
	var expired time.Time
	if req.GetExpired() != nil {
		expired = req.GetExpired().AsTime()
	}
	return fault.ToStatus(s.send(expired))
}

func parseRunKey(node, name string) (runKey, error) {
	run, err := audit.ParseRun(name)
	if err == nil {
		err = audit.CheckName(node)
	}
	return runKey{node, run, firstHand}, err
}

// sender streams the response to one FetchRanges call.
type sender struct {
	*Copier
	run    runKey
	stream iapmeshv1.AuditCopyService_FetchRangesServer
	wanted ranges
	sent   uint64 // records before this seq need no further sending
	frames []byte // frames buffered for the next message
	damage error  // the first corruption found
}

func (s *sender) send(expired time.Time) error {
	stretches, err := s.a.stretchesOf(s.run)
	if err != nil {
		return err
	}

	var deleted, old laneStretch // the last marker and the last expired segment
	for _, st := range stretches {
		switch {
		case isMarkerPath(st.path):
			deleted = st
		case !expired.IsZero() && st.first < st.next && st.next > old.next && s.wanted.overlap(0, st.next) &&
			writtenBy(st.segment, expired):
			old = st
		}
	}

	for _, st := range []laneStretch{old, deleted} {
		if s.wanted.overlap(0, st.next) {
			if err := s.marker(st); err != nil {
				return err
			}
		}
	}

	s.sent = old.next
	for _, st := range stretches {
		for {
			r, ok := s.wanted.within(recordRange{max(st.first, s.sent), st.next})
			if !ok {
				break
			}
			if err := s.parts(st, r); err != nil {
				return err
			}
		}
	}

	if err := s.flush(); err != nil {
		return err
	}
	return s.damage
}

func writtenBy(s segment, t time.Time) bool {
	info, err := s.stat()
	return err == nil && !info.written.After(t)
}

// read returns a cursor that starts at the given offset of a segment.
func (s *sender) read(st laneStretch, offset int64) *cursor {
	c := &cursor{run: s.run.run, segments: []segment{st.segment}, damaged: func(text string) {
		if s.damage == nil {
			s.damage = fault.New(fault.Internal, "its store is damaged: %s", text)
		}
	}}
	c.at = position{st.path, offset}
	return c
}

// marker queues a marker that replaces all records up to the segment's last checkpoint.
func (s *sender) marker(st laneStretch) error {
	c := s.read(st, 0)
	defer c.close()

	var edge, checkpoint audit.Frame
	for {
		f, err := c.next()
		if errors.Is(err, io.EOF) {
			break
		}
		if err != nil {
			return err
		}
		switch f.Kind {
		case audit.EdgeFrame:
			edge, edge.Body = f, bytes.Clone(f.Body)
		case audit.CheckpointFrame:
			checkpoint, checkpoint.Body = f, bytes.Clone(f.Body)
		}
	}

	if tree, err := edge.Tree(); err == nil && checkpoint.Body != nil && checkpoint.Seq == edge.Seq {
		if edge.DeletedAt().IsZero() {
			edge = audit.DeletedEdge(s.run.run, tree, s.a.cfg.Now())
		}
		s.frames = audit.AppendFrame(audit.AppendFrame(s.frames, edge), checkpoint)
	}
	return nil
}

// parts sends the parts of a segment that contain records in r. It omits the empty checkpoints of an idle
// node.
func (s *sender) parts(st laneStretch, r recordRange) error {
	offset, err := s.seek(st, r.first)
	if err != nil {
		return err
	}

	c := s.read(st, offset)
	defer c.close()
	s.sent = r.next
	var edge []byte // held back until a record follows
	for inPart := false; ; {
		before := c.at.end
		f, err := c.next()
		if errors.Is(err, io.EOF) {
			return nil
		}
		if err != nil {
			return err
		}

		switch {
		case f.Kind == audit.EdgeFrame && f.Seq >= r.next:
			s.sent = f.Seq
			s.addBookmark(st.lane.runKey, bookmark{st.path, f.Seq, before})
			return nil
		case f.Kind == audit.EdgeFrame:
			edge, inPart = audit.AppendFrame(edge[:0], f), false
		case f.Kind == audit.RecordFrame || inPart:
			s.frames = audit.AppendFrame(append(s.frames, edge...), f)
			edge, inPart = edge[:0], true
		}

		if len(s.frames) >= fetchChunk {
			if err := s.flush(); err != nil {
				return err
			}
		}
	}
}

// seek returns the offset in a segment of the part that contains record seq.
func (s *sender) seek(st laneStretch, seq uint64) (offset int64, err error) {
	mark := s.findBookmark(st, seq)
	if mark.seq == seq {
		return mark.offset, nil
	}

	c := s.read(st, mark.offset)
	defer c.close()
	c.damaged = nil // ignore corruption in data that was not requested
	for offset = mark.offset; ; {
		before := c.at.end
		f, err := c.next()
		switch {
		case errors.Is(err, io.EOF):
			return offset, nil
		case err != nil:
			return 0, err
		case f.Seq > seq:
			return offset, nil
		case f.Kind == audit.EdgeFrame:
			offset = before
		}
	}
}

func (s *sender) flush() error {
	if len(s.frames) == 0 {
		return nil
	}
	if err := s.cfg.Admit(s.stream.Context()); err != nil {
		return err
	}
	frames := s.frames
	s.frames = nil
	return s.stream.Send(&iapmeshv1.FetchRangesResponse{Frames: frames})
}

// bookmark is the position of the edge at which a response ended. The next response starts there, which
// avoids rereading the open segment from its start every second.
type bookmark struct {
	path   string
	seq    uint64
	offset int64
}

// maxBookmarks is the number of bookmarks kept per lane, one for each aggregator that may copy the lane.
const maxBookmarks = 8

func (c *Copier) addBookmark(lane runKey, b bookmark) {
	c.mu.Lock()
	defer c.mu.Unlock()
	marks := c.bookmarks[lane]
	if !slices.Contains(marks, b) {
		c.bookmarks[lane] = append(marks[max(0, len(marks)+1-maxBookmarks):], b)
	}
}

// findBookmark returns the segment's last bookmark at or before record seq, or the start of the segment if
// there is none.
func (c *Copier) findBookmark(st laneStretch, seq uint64) bookmark {
	c.mu.Lock()
	defer c.mu.Unlock()
	best := bookmark{st.path, st.first, 0}
	for _, b := range c.bookmarks[st.lane.runKey] {
		if b.path == st.path && b.seq <= seq && b.offset > best.offset {
			best = b
		}
	}
	return best
}
