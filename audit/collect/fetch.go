package collect

import (
	"errors"
	"io"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/fault"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// fetchChunk limits the bytes of frames in one message.
const fetchChunk = 256 << 10

// Fetch streams the stored audit log of one node or of all nodes, so that a client can verify it without
// trusting the aggregator. It omits record content, which verification does not need.
func (a *Aggregator) Fetch(req *iapmeshv1.FetchRequest, stream iapmeshv1.AuditService_FetchServer) error {
	return fault.ToStatus(a.fetch(req, stream.Send))
}

func (a *Aggregator) fetch(req *iapmeshv1.FetchRequest, send func(*iapmeshv1.FetchResponse) error) error {
	if err := a.bucket.checkCurrent(); err != nil {
		return err
	}
	a.bucket.forgetCached()
	if len(req.GetStarts()) == 0 {
		a.archive.damage.takeRecent() // earlier repairs must not fail this verification
	}

	runs, err := a.storedRuns(req.GetNode())
	if err != nil {
		return err
	}

	starts := map[[2]string]uint64{}
	for _, s := range req.GetStarts() {
		starts[[2]string{s.GetNode(), s.GetRun()}] = s.GetSeq()
	}
	for _, lanes := range runs {
		if err := fetchRun(lanes, starts[[2]string{lanes[0].node, lanes[0].run.String()}], send); err != nil {
			return err
		}
	}
	return nil
}

// from returns the segments that contain records at or after start, and the record ranges of the skipped
// segments.
func (l *runLog) from(start uint64) (segments []segment, skipped []*iapmeshv1.SkippedRecords, err error) {
	if start == 0 {
		segments, _ = l.extent()
		return segments, nil, nil
	}

	all, err := l.stretchesIf(false)
	for i, s := range all {
		if isMarkerPath(s.path) {
			s.first = 0
		} else if s.packed() == nil && i < len(all)-1 && s.first < start {
			// The next file's name does not show where this file ends, because a file between them may be missing.
			if edge, ok := s.lastEdge(); ok {
				s.next = edge.Seq
			} else if s.next, err = l.nextAfter(s.segment); err != nil {
				return nil, nil, err
			}
		}

		switch n := len(skipped) - 1; {
		case s.next > start:
			segments = append(segments, s.segment)
		case n >= 0 && skipped[n].To == s.first:
			skipped[n].To = s.next
		default:
			skipped = append(skipped, &iapmeshv1.SkippedRecords{From: s.first, To: s.next})
		}
	}
	return segments, skipped, err
}

// lastEdge returns the edge at the end of a segment, reading only the segment's tail. An edge follows every
// checkpoint.
func (s segment) lastEdge() (edge audit.Frame, ok bool) {
	const hash, most = len(audit.Hash{}), 64
	f, err := s.open()
	if err != nil {
		return edge, false
	}
	defer f.Close()
	tail := make([]byte, min(s.end, int64(audit.FrameHeader+1+most*hash)))
	if n, _ := f.ReadAt(tail, s.end-int64(len(tail))); n < len(tail) {
		return edge, false
	}
	for size := audit.FrameHeader + 1; size <= len(tail); size += hash {
		if edge, n, _ := audit.DecodeFrame(tail[len(tail)-size:]); n == size && edge.Kind == audit.EdgeFrame {
			return edge, true
		}
	}
	return edge, false
}

// fetchRun sends a run, skipping the files whose records are all before start.
func fetchRun(lanes []*runLog, start uint64, send func(*iapmeshv1.FetchResponse) error) error {
	l := lanes[0]
	var segments [][]segment
	for _, lane := range lanes {
		durable, skipped, err := lane.from(start)
		if err == nil && len(skipped) > 0 {
			err = send(&iapmeshv1.FetchResponse{Node: l.node, Run: l.run.String(), Skipped: skipped})
		}
		if err != nil {
			return err
		}
		segments = append(segments, durable)
	}

	c := merge(l.run, segments...)
	defer c.close()
	var frames []byte
	flush := func() error {
		if len(frames) == 0 {
			return nil
		}
		part := &iapmeshv1.FetchResponse{Node: l.node, Run: l.run.String(),
			Part: &iapmeshv1.FetchResponse_Frames{Frames: frames}}
		frames = nil
		return send(part)
	}

	for {
		f, err := c.next()
		if errors.Is(err, io.EOF) {
			return flush()
		}
		if err != nil {
			return err
		}

		if f.Kind == audit.RecordFrame {
			f.Body = audit.WithoutContent(f.Body)
		}
		if f.Kind == audit.CheckpointFrame {
			err = flush()
			if err == nil {
				err = send(&iapmeshv1.FetchResponse{Node: l.node, Run: l.run.String(),
					Part: &iapmeshv1.FetchResponse_Checkpoint{Checkpoint: append([]byte(nil), f.Body...)}})
			}
		} else if frames = audit.AppendFrame(frames, f); len(frames) >= fetchChunk {
			err = flush()
		}
		if err != nil {
			return err
		}
	}
}
