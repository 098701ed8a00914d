package auditpages

import (
	"bytes"
	"cmp"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/transcript"
	"github.com/iapmesh/iapmesh/node/console/internal/ui"
)

// Page boundaries depend on the raw output's size, so that pages can be counted without a terminal emulator.
// Pages are small enough that only unusual output reaches the rendering limits.
const (
	recordingPageLines = 4000
	recordingPageBytes = 384 << 10
	// maxReadAhead is the maximum number of bytes that one request reads, starting at its first piece, to count
	// pages or to search.
	maxReadAhead = 32 << 20
	// pieceOverhead is the fixed cost of a piece that counts toward maxReadAhead, in addition to its content.
	pieceOverhead = 512
)

// recordingOutline describes a whole recording without keeping its content.
type recordingOutline struct {
	from int // the first piece that the request asks for

	first    *audit.Record
	account  string
	starts   []int         // the first piece of each page
	elapsed  time.Duration // time from the start to the latest piece
	activity time.Duration // like elapsed, but ignoring the closing events
	ended    bool          // the final piece was read
	unread   int           // the first piece beyond maxReadAhead, or 0

	lines, bytes int // the size of the latest page
	readAhead    int
}

func pieceNumber(piece *transcript.Piece) int {
	n, _ := strconv.Atoi(piece.Record.Detail[audit.DetailPiece]) // validated by transcript.Read
	return n
}

// add adds the next piece to the outline. It returns errPageFull once maxReadAhead is used up.
func (o *recordingOutline) add(piece *transcript.Piece) error {
	r, n := &piece.Record, pieceNumber(piece)
	if o.readAhead >= maxReadAhead {
		o.unread = n
		return errPageFull
	}

	event := r.Detail[audit.DetailEvent]
	closing := event == audit.EventEnd || event == "exit"
	full := o.lines >= recordingPageLines || o.bytes >= recordingPageBytes
	if o.first == nil || full && !closing {
		o.starts, o.lines, o.bytes = append(o.starts, n), 0, 0
	}
	lines, size := rawSizeOf(r)
	o.lines, o.bytes = o.lines+lines, o.bytes+size
	if n >= o.from {
		o.readAhead += size + pieceOverhead
	}

	o.first, o.account = cmp.Or(o.first, r), cmp.Or(o.account, r.Detail["account"])
	o.ended = r.Detail[audit.DetailLast] == "true"
	o.elapsed = max(o.elapsed, r.Time.Sub(o.first.Time))

	// Ignore the time of closing events, because a suspended proxy notices the end of a session only when it
	// resumes.
	if !closing {
		o.activity = o.elapsed
	}
	return nil
}

// rawSizeOf estimates how many lines and bytes an event adds to the transcript.
func rawSizeOf(r *audit.Record) (lines, size int) {
	if r.Content != nil {
		return bytes.Count(r.Content.Data, []byte("\n")), len(r.Content.Data)
	}

	lines = 2 // one line for a note, and one for the command or statement
	for name, value := range r.Detail {
		lines += strings.Count(value, "\n")
		size += len(name) + len(value)
	}
	return lines, size
}

// pageOf returns the number of the page that contains a piece, counting from 1.
func (o *recordingOutline) pageOf(piece int) int {
	i, startsPage := slices.BinarySearch(o.starts, piece)
	if startsPage {
		return i + 1
	}
	return max(i, 1)
}

type recordingPager struct {
	Text  string
	Links []ui.Cell
}

// pager returns the links to the recording's other pages, or nil if it fits on one page. next is the first
// piece that was not rendered, or 0.
func (o *recordingOutline) pager(next int, link func(piece int) string) *recordingPager {
	current, pages := o.pageOf(o.from), len(o.starts)
	start := o.starts[current-1]
	continued := o.from > start // the page was split at a rendering limit
	if pages == 1 && !continued && next == 0 {
		return nil
	}

	total, last := ui.Number(pages), "Last"
	if o.unread > 0 {
		total, last = "at least "+total, "Page "+total
	}
	p := &recordingPager{Text: "Page " + ui.Number(current) + " of " + total}
	add := func(text string, piece int) { p.Links = append(p.Links, ui.Cell{Text: text, Link: link(piece)}) }

	if current > 1 {
		add("First", o.starts[0])
	}
	if continued {
		p.Text += ", continued"
		add("Previous", start)
	} else if current > 1 {
		add("Previous", o.starts[current-2])
	}
	if next > 0 {
		add("Next", next)
	}
	if current < pages {
		add(last, o.starts[pages-1])
	}
	return p
}
