package verify

import (
	"bytes"
	"cmp"
	"errors"
	"io"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/fault"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// Answer is one aggregator's response to Fetch.
type Answer struct {
	Aggregator string // the name to use in findings
	Recv       func() (*iapmeshv1.FetchResponse, error)
}

// Together verifies the responses of several aggregators as one log, because failover spreads a run across
// aggregators. It merges the responses in order of node, run and record. A record is missing only if no
// response has it, and all copies of a record must be identical. errs[i] says why answers[i] ended early; the
// records before that error still count.
func Together(answers []Answer, v *audit.Verifier) (report audit.Report, errs []error) {
	return verifyTogether(answers, v, func(int, string, audit.Frame) {})
}

// verifyTogether is like Together, but also calls observe for every frame of every answer.
func verifyTogether(
	answers []Answer, v *audit.Verifier, observe func(answer int, node string, f audit.Frame),
) (report audit.Report, errs []error) {
	streams := make([]*frameStream, len(answers))
	for i, a := range answers {
		streams[i] = &frameStream{Answer: a}
		streams[i].advance(v)
	}

	for {
		var first *frameStream
		for _, f := range streams {
			if !f.ended && (first == nil || f.compare(first) < 0) {
				first = f
			}
		}
		if first == nil {
			break
		}

		for i, f := range streams {
			if f != first && (f.ended || first.head.Kind != audit.RecordFrame || f.compare(first) != 0) {
				continue
			}
			observe(i, f.node, f.head)
			if f == first {
				continue
			}
			if !bytes.Equal(f.head.Body, first.head.Body) {
				v.Differs(f.node, f.run, f.head.Seq, "aggregators "+first.Aggregator+" and "+f.Aggregator+
					" hold different records")
			}
			f.advance(v)
		}

		v.Add(first.node, first.head)
		first.advance(v)
	}

	for _, f := range streams {
		errs = append(errs, f.err)
	}
	return v.Report(), errs
}

// ReadFetch passes all frames of a Fetch stream to r. recv is the stream's Recv method.
func ReadFetch(recv func() (*iapmeshv1.FetchResponse, error), r Reader) error {
	f := frameStream{Answer: Answer{Recv: recv}}
	for f.advance(r); !f.ended; f.advance(r) {
		r.Add(f.node, f.head)
	}
	return f.err
}

// frameStream reads an Answer frame by frame.
type frameStream struct {
	Answer
	node  string
	run   audit.Run
	rest  []byte // the unread part of the latest message
	head  audit.Frame
	ended bool
	err   error // why the stream ended early
}

// advance reads the next frame into head. After an invalid frame, it reports damage and skips the message.
func (f *frameStream) advance(r Reader) {
	for {
		if v, verifies := r.(*audit.Verifier); verifies && v.Full() {
			f.ended, f.err = true, fault.New(fault.Exhausted, "too much of its response is invalid or unsigned: "+
				"verify one node at a time")
			return
		}

		if len(f.rest) > 0 {
			frame, n, err := audit.DecodeFrame(f.rest)
			if err == nil && (n == 0 || frame.Run != f.run) {
				err = fault.New(fault.Invalid, "it belongs to another run, or has only zeros")
			}
			if err == nil {
				f.head, f.rest = frame, f.rest[n:]
				return
			}
			r.Damaged(f.node, f.run, err.Error())
			f.rest = nil
		}

		part, err := f.Recv()
		if err == nil {
			f.node = part.GetNode()
			f.run, err = audit.ParseRun(part.GetRun())
			if err == nil {
				err = audit.CheckName(f.node)
			}
		}
		if err != nil {
			f.ended = true
			if !errors.Is(err, io.EOF) {
				f.err = fault.FromStatus(err)
			}
			return
		}

		if v, verifies := r.(*audit.Verifier); verifies {
			for _, s := range part.GetSkipped() {
				v.Skipped(f.node, f.run, s.GetFrom(), s.GetTo())
			}
		}

		if signed := part.GetCheckpoint(); signed != nil {
			f.head = audit.Frame{Kind: audit.CheckpointFrame, Run: f.run, Seq: f.head.Seq, Body: signed}
			// An invalid checkpoint keeps its position in the stream, and fails verification there.
			if c, err := audit.Peek(signed); err == nil {
				f.head.Seq = c.Size
			}
			return
		}
		f.rest = part.GetFrames()
	}
}

// compare orders two streams by the node, run and position of their current frames.
func (f *frameStream) compare(o *frameStream) int {
	return cmp.Or(cmp.Compare(f.node, o.node), cmp.Compare(f.run, o.run), CompareFrames(f.head, o.head))
}

// CompareFrames orders the frames of a run: a tree's checkpoint, then its edge, then the next record.
func CompareFrames(a, b audit.Frame) int {
	rank := func(k audit.FrameKind) int {
		switch k {
		case audit.CheckpointFrame:
			return 0
		case audit.EdgeFrame:
			return 1
		default:
			return 2
		}
	}
	return cmp.Or(cmp.Compare(a.Seq, b.Seq), cmp.Compare(rank(a.Kind), rank(b.Kind)))
}

// Reader consumes an audit log. audit.Verifier is an example.
type Reader interface {
	Add(node string, f audit.Frame)
	Damaged(node string, run audit.Run, text string)
}

// Both passes an audit log to several readers.
type Both []Reader

// Add implements Reader.
func (b Both) Add(node string, f audit.Frame) {
	for _, r := range b {
		r.Add(node, f)
	}
}

// Damaged implements Reader.
func (b Both) Damaged(node string, run audit.Run, text string) {
	for _, r := range b {
		r.Damaged(node, run, text)
	}
}
