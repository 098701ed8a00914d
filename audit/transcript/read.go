// Package transcript reads the recorded events of one request from all aggregators, and writes them as
// asciicast or text.
//
// It buffers only one event per aggregator, regardless of the recording's length, and reports what is
// missing. Its output never contains raw terminal control characters, because users control what is recorded.
//
// Aggregators decide who may read content, and `iapmesh verify audit` verifies the records.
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

// Source is an aggregator to read a recording from.
type Source struct {
	Name   string
	Client iapmeshv1.RecordingServiceClient
}

// Piece is one event of a recording. Its content, if present, matches the hash in the record.
type Piece struct {
	ID      string // node/run/number
	Record  audit.Record
	Missing int // number of pieces missing before this one, plus 1 if its content is missing
}

// Result describes how complete a recording is.
type Result struct {
	// Incomplete is true if pieces are missing, or if the end is missing and an aggregator that may have it
	// could not be read.
	Incomplete bool
	Notes      []string // full sentences that explain any gaps or other caveats
}

// feed is the response stream from one aggregator.
type feed struct {
	stream iapmeshv1.RecordingService_ReadRecordingClient
	head   *Piece // the next piece; nil at the end of the stream
	number int    // head's piece number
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
			// A piece without a number is skipped as a duplicate.
			f.number, _ = strconv.Atoi(r.Detail[audit.DetailPiece])
			return
		}
	}
}

// before reports whether f's next piece comes before o's. Of two copies of a piece, the one with content
// comes first.
func (f *feed) before(o *feed) bool {
	return f.number < o.number || f.number == o.number && o.head.Record.Content == nil
}

// Read calls visit for the events of a request, in order, until visit returns an error. A compromised node
// can write events with any request's ID, so Read uses the events of only one node, and mentions another
// node in the notes. If there are no events, it returns a nil Result with the aggregators' errors or
// NotFound.
func Read(
	ctx context.Context, sources []Source, req *iapmeshv1.ReadRecordingRequest, visit func(*Piece) error,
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

		if r.accept(first.head, first.number) {
			if err := visit(first.head); err != nil {
				r.ended = true // reading stopped early, so do not report a missing end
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

// reading tracks the progress of reading a recording.
type reading struct {
	source  string // the request and node of the first event
	other   string // another source whose events were omitted
	last    int    // the number of the last piece
	missing int
	ended   bool
}

// accept reports whether a piece is new and from the expected source. If so, it counts the pieces missing
// before it.
func (r *reading) accept(p *Piece, number int) bool {
	node, _, _ := strings.Cut(p.ID, "/")
	source := fmt.Sprintf("request %.64q at node %.64q", p.Record.RequestID, node)
	if r.source != "" && source != r.source {
		r.other = source
		return false
	}
	if number <= r.last { // a duplicate
		return false
	}
	p.Missing = number - r.last - 1
	if p.Record.ContentHash != "" && p.Record.Content == nil {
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

// MissingText returns the message for n missing pieces.
func MissingText(n int) string {
	if n == 1 {
		return "1 piece is missing"
	}
	return fmt.Sprintf("%d pieces are missing", n)
}
