package console

import (
	"cmp"
	"errors"
	"net/url"
	"strconv"
	"time"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/auditread/replay"
	"github.com/iapmesh/iapmesh/internal/auditread/transcript"
	"github.com/iapmesh/iapmesh/internal/fault"
)

// Users choose what is recorded, and this process also votes. So a page has only a part of a long recording.
// The part ends with the piece that reaches one of these limits.
const (
	maxTranscript = 512 << 10 // bytes of text
	maxLines      = 5000
	maxFilm       = 4 << 20 // bytes of frames
	renderWithin  = 3 * time.Second
	// overflow is how many times a limit the last piece may use. Its rest is left out, and the page says so.
	overflow     = 2
	maxRenderers = 2 // pages that are made at the same time
)

// pieceParameter is the number of the piece with which a later part begins.
const pieceParameter = "piece"

var errPageFull = errors.New("the page is full")

type recordingPage struct {
	Began  string
	Notes  []string
	Links  []cell
	Blocks []block
	Marks  []transcriptLine
	Film   *replay.Film // nil: no terminal had output
	End    int64        // milliseconds since the recording began
	Pages  *pager
}

// besideTranscript is the most columns that are legible in half of the page.
const besideTranscript = 100

// Wide reports whether the player needs the whole width of the page.
func (p recordingPage) Wide() bool {
	return p.Film != nil && p.Film.Columns() > besideTranscript
}

// block is lines of the transcript that follow each other, and are all erased or all not.
type block struct {
	Erased string // how many they are
	Lines  []transcriptLine
}

type transcriptLine struct {
	MS          int64
	Clock, Text string
	Kind        replay.Kind
}

// part collects one page of a recording.
type part struct {
	recordingPage
	renderer *replay.Renderer
	film     replay.Film
	from     int           // the number of its first piece
	next     int           // that of the next part; 0: there is none
	first    *audit.Record // of the whole recording
	pieces   int
	start    time.Duration
	took     time.Duration // to render the pieces
	began    time.Time     // to render this one
	halted   bool

	lines, bytes int
}

func newPart(from int) *part {
	p := &part{from: from}
	p.renderer = replay.New(p.addLine, &p.film)
	p.renderer.Halt = func() bool {
		p.halted = p.bytes >= overflow*maxTranscript || p.lines >= overflow*maxLines ||
			p.took+time.Since(p.began) >= overflow*renderWithin
		return p.halted
	}
	return p
}

func (p *part) add(piece *transcript.Piece) error {
	p.first = cmp.Or(p.first, &piece.Record)
	number, _ := strconv.Atoi(piece.Record.Detail[audit.DetailPiece]) // transcript.Read has checked it
	switch {
	case number < p.from:
		p.renderer.Skip(piece)
		return nil
	case p.bytes >= maxTranscript, p.lines >= maxLines, p.film.Size() >= maxFilm, p.took >= renderWithin:
		p.next = number
		return errPageFull
	}
	p.began = time.Now()
	p.renderer.Add(piece)
	p.took += time.Since(p.began)
	p.pieces++
	if p.pieces == 1 {
		p.start = p.renderer.Elapsed()
	}
	return nil
}

func (p *part) addLine(l replay.Line) {
	p.lines, p.bytes = p.lines+1, p.bytes+len(l.Text)
	line := transcriptLine{l.At.Milliseconds(), replay.Clock(l.At), l.Text, l.Kind}
	erased := l.Kind == replay.Erased
	if len(p.Blocks) == 0 || erased != (p.Blocks[len(p.Blocks)-1].Erased != "") {
		p.Blocks = append(p.Blocks, block{})
	}
	last := &p.Blocks[len(p.Blocks)-1]
	last.Lines = append(last.Lines, line)
	if erased {
		last.Erased = count(len(last.Lines), "erased line")
	}
	if l.Mark != "" {
		line.Text = l.Mark
		p.Marks = append(p.Marks, line)
	}
}

// renderPart reads and renders the part of a recording that the address asks for.
func (v *visit) renderPart() (*part, error) {
	select {
	case v.renderers <- struct{}{}:
		defer func() { <-v.renderers }()
	case <-v.r.Context().Done():
		return nil, fault.Wrap(fault.Unavailable, v.r.Context().Err())
	}
	from, _ := strconv.Atoi(v.r.URL.Query().Get(pieceParameter)) // else from the first
	p := newPart(from)
	result, err := v.readRecording(searchWithin, p.add)
	if err != nil && !errors.Is(err, errPageFull) {
		return nil, err
	}
	p.renderer.Finish()
	p.End = p.renderer.Elapsed().Milliseconds()
	if len(p.film.Frames) > 0 {
		p.Film = &p.film
	}
	for _, note := range result.Notes {
		p.Notes = append(p.Notes, printable(note))
	}
	if p.halted {
		p.Notes = append(p.Notes, "The output at the end of this page is too expensive to render, so some of it "+
			"is omitted. Run the command at the bottom of the page to export all of it.")
	}
	return p, nil
}

func (v *visit) recording() (*screen, error) {
	p, err := v.renderPart()
	if err != nil {
		return nil, err
	}
	id := p.first.RequestID
	data := p.recordingPage
	data.Began, data.Pages = exactly(p.first.Time, v.cfg.Now()), v.partsOf(p)
	data.Links = []cell{
		{Text: "Why this request was allowed", Link: "/requests/" + url.PathEscape(id)},
		{Text: "Download the file for asciinema", Link: recordingLink(id) + ".cast"},
	}
	who := cmp.Or(p.first.Actor.Email, p.first.Actor.Subject, "an unauthenticated user")
	return &screen{Section: "Audit", Title: "Recording", Data: data,
		Heading: printable("Recording of " + clip(who) + " at " + clip(p.first.Route)),
		Command: "iapmesh export recording --screen " + argument(id)}, nil
}

// partsOf is the pager of a recording that does not fit on one page.
func (v *visit) partsOf(p *part) *pager {
	if p.from <= 1 && p.next == 0 {
		return nil
	}
	pages := &pager{Text: "This page shows only part of the recording: " + replay.Clock(p.start) + " to " +
		replay.Clock(p.renderer.Elapsed()) + "."}
	if p.pieces == 0 {
		pages.Text = "This part of the recording was not found."
	}
	if p.from > 1 {
		pages.Text += " It begins with an empty screen."
		pages.Previous = cell{Text: "Show the beginning", Link: v.link(pieceParameter, "")}
	}
	if p.next > 0 {
		pages.Next = cell{Text: "Show the next part", Link: v.link(pieceParameter, strconv.Itoa(p.next))}
	}
	return pages
}
