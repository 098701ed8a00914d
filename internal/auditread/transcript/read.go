// Package transcript reads the events of one request from all aggregators, and writes them as asciicast or as
// text.
//
// Invariants. It holds one event of each aggregator, however long the recording is. It says what is missing.
// What it writes has no byte that steers a terminal: users choose what is recorded.
//
// It leaves to aggregators who may read content, and to `iapmesh verify audit` the proof of the records.
package transcript

import (
	"context"
	"errors"
	"fmt"
	"io"
	"strconv"
	"strings"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/fault"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// Source is an aggregator.
type Source struct {
	Name   string
	Client iapmeshv1.RecordingServiceClient
}

// Piece is one event. If it has content, that has the hash which the record states.
type Piece struct {
	ID      string // node/run/number
	Record  audit.Record
	Missing int // how many pieces are missing before it; one more if its own content is
}

// Result says how complete a recording is.
type Result struct {
	// Pieces are missing; or the end is, and an aggregator that may have it was not read.
	Incomplete bool
	Notes      []string // whole sentences about this, and about any other doubt
}

// feed is the answer of one aggregator.
type feed struct {
	stream iapmeshv1.RecordingService_ReadRecordingClient
	head   *Piece // nil: it has ended
	number int    // of head
	err    error
}

func (f *feed) advance() {
	for f.head = nil; f.err == nil; {
		var resp *iapmeshv1.ReadRecordingResponse
		if resp, f.err = f.stream.Recv(); f.err != nil {
			return
		}
		if r, err := audit.Decode(resp.Record); err == nil && r.IsEvent() {
			f.head = &Piece{ID: resp.Id, Record: r}
			f.number, _ = strconv.Atoi(r.Detail[audit.DetailPiece]) // without one, it counts as read
			return
		}
	}
}

// before prefers, of two copies of a piece, the one with its content.
func (f *feed) before(o *feed) bool {
	return f.number < o.number || f.number == o.number && o.head.Record.Content == nil
}

// Read calls each for the events of a request, in their order, until it returns an error. A stolen node can
// write events with the id of any request: so it takes only those of one node, and names another one.
// Without any event there is no Result, and the error is NotFound, or that of the aggregators.
func Read(
	ctx context.Context, sources []Source, req *iapmeshv1.ReadRecordingRequest, each func(*Piece) error,
) (*Result, error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	feeds := make([]*feed, len(sources))
	for i, s := range sources {
		feeds[i] = new(feed)
		feeds[i].stream, feeds[i].err = s.Client.ReadRecording(ctx, req)
		feeds[i].advance()
	}
	var r reading
	for {
		var first *feed
		for _, f := range feeds {
			if f.head != nil && (first == nil || f.before(first)) {
				first = f
			}
		}
		if first == nil {
			break
		}
		if r.takes(first.head, first.number) {
			if err := each(first.head); err != nil {
				r.ended = true // as far as is known
				return r.result(nil), err
			}
		}
		first.advance()
	}
	var errs []error
	for i, f := range feeds {
		if !errors.Is(f.err, io.EOF) {
			errs = append(errs, fmt.Errorf("aggregator %s: %w", sources[i].Name, fault.FromStatus(f.err)))
		}
	}
	switch {
	case r.last > 0:
		return r.result(errs), nil
	case errs != nil:
		return nil, errors.Join(errs...)
	}
	return nil, fault.New(fault.NotFound, "no recording has the request id %.64q", req.GetRequestId())
}

// reading is what is known of a recording so far.
type reading struct {
	source  string // the request and the node of the first event
	other   string // another one that was left out
	last    int    // the number of the last piece
	missing int
	ended   bool
}

// takes reports whether a piece is the next one, and counts what is missing before it.
func (r *reading) takes(p *Piece, number int) bool {
	node, _, _ := strings.Cut(p.ID, "/")
	source := fmt.Sprintf("request %.64q at node %.64q", p.Record.RequestID, node)
	if r.source != "" && source != r.source {
		r.other = source
		return false
	}
	if number <= r.last { // a copy
		return false
	}
	if p.Missing = number - r.last - 1; p.Record.ContentHash != "" && p.Record.Content == nil {
		p.Missing++
	}
	r.source, r.last, r.missing = source, number, r.missing+p.Missing
	r.ended = p.Record.Detail[audit.DetailLast] == "true"
	return true
}

func (r *reading) result(errs []error) *Result {
	var notes []string
	if r.missing > 0 {
		notes = append(notes, fmt.Sprintf("The recording is not complete: %s.", MissingText(r.missing)))
	}
	if !r.ended {
		notes = append(notes, "The end of the recording is missing: the request is still open, or its last "+
			"records were lost or have not arrived yet.")
	}
	if r.other != "" {
		notes = append(notes, fmt.Sprintf("Showing the events of %s. The events of %s were omitted.", r.source,
			r.other))
	}
	for _, err := range errs {
		notes = append(notes, fmt.Sprintf("More pieces may be on an aggregator that could not be read "+
			"completely: %v.", err))
	}
	return &Result{Incomplete: r.missing > 0 || !r.ended && errs != nil, Notes: notes}
}

// MissingText says that n pieces are missing.
func MissingText(n int) string {
	if n == 1 {
		return "1 piece is missing"
	}
	return fmt.Sprintf("%d pieces are missing", n)
}
