package console

import (
	"cmp"
	"errors"
	"net/url"
	"strconv"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/auditread/replay"
	"github.com/iapmesh/iapmesh/internal/auditread/transcript"
	"github.com/iapmesh/iapmesh/internal/fault"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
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
	Summary string
	Notes   []string
	Links   []cell
	Blocks  []block
	Marks   []transcriptLine
	Film    *replay.Film // nil: no terminal had output
	End     int64        // milliseconds since the recording began
	Pages   *recordingPager

	Query   string
	Matches *table // search results, shown in place of the player
}

// besideTranscript is the most columns that are legible in half of the page.
const besideTranscript = 100

// Wide reports whether the player needs most of the width of the page.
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
	Matches     bool // it contains the text that was searched for
	Target      bool // the search result links to it
}

// part collects one page of a recording.
type part struct {
	recordingPage
	renderer *replay.Renderer
	film     replay.Film
	outline  recordingOutline
	next     int // the first piece of the next part, or 0
	pieces   int
	took     time.Duration // to render the pieces
	began    time.Time     // to render this one
	halted   bool

	lines, bytes int
}

func newPart(from int) *part {
	p := &part{outline: recordingOutline{from: from}}
	p.renderer = replay.New(p.addLine, &p.film)
	p.renderer.Halt = func() bool {
		p.halted = p.bytes >= overflow*maxTranscript || p.lines >= overflow*maxLines ||
			p.took+time.Since(p.began) >= overflow*renderWithin
		return p.halted
	}
	return p
}

// add renders the pieces of the requested page. All other pieces only count toward the outline.
func (p *part) add(piece *transcript.Piece) error {
	n, o := pieceNumber(piece), &p.outline
	err := o.add(piece)
	full := p.bytes >= maxTranscript || p.lines >= maxLines || p.film.Size() >= maxFilm || p.took >= renderWithin

	switch {
	case n < o.from:
		p.renderer.Skip(piece)
	case err != nil, full, o.pageOf(n) > o.pageOf(o.from):
		p.next = cmp.Or(p.next, n)
	default:
		p.began = time.Now()
		p.renderer.Add(piece)
		p.took += time.Since(p.began)
		p.pieces++
	}
	return err
}

func (p *part) addLine(l replay.Line) {
	p.lines, p.bytes = p.lines+1, p.bytes+len(l.Text)
	line := transcriptLine{MS: l.At.Milliseconds(), Clock: replay.Clock(l.At), Text: l.Text, Kind: l.Kind}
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

// renderRecording passes the pieces of the recording to add, and then finishes the renderer. It returns notes
// on what is missing.
func (v *visit) renderRecording(add func(*transcript.Piece) error, r *replay.Renderer) ([]string, error) {
	select {
	case v.renderers <- struct{}{}:
		defer func() { <-v.renderers }()
	case <-v.r.Context().Done():
		return nil, fault.Wrap(fault.Unavailable, v.r.Context().Err())
	}

	result, err := v.readRecording(searchWithin, add)
	if err != nil && !errors.Is(err, errPageFull) {
		return nil, err
	}
	r.Finish()

	var notes []string
	for _, note := range result.Notes {
		notes = append(notes, printable(note))
	}
	return notes, nil
}

func (v *visit) recording() (*screen, error) {
	query := v.r.URL.Query()
	from, _ := strconv.Atoi(query.Get(pieceParameter)) // else from the first
	if text := strings.TrimSpace(query.Get("q")); text != "" {
		return v.searchRecording(text, from)
	}

	p := newPart(from)
	notes, err := v.renderRecording(p.add, p.renderer)
	if err != nil {
		return nil, err
	}

	if p.pieces == 0 {
		notes = append(notes, "This part of the recording was not found.")
	}
	if p.halted {
		notes = append(notes, "The output at the end of this page is too expensive to render, so some of it "+
			"is omitted. Run the command at the bottom of the page to export all of it.")
	}
	if !p.outline.ended && p.outline.unread == 0 {
		notes = append(notes, v.silentProxies()...)
	}

	data := p.recordingPage
	data.Notes, data.Query = notes, query.Get("mark")
	data.End = min(p.renderer.Elapsed(), p.outline.activity).Milliseconds()
	if len(p.film.Frames) > 0 {
		data.Film = &p.film
	}
	data.Pages = p.outline.pager(p.next, func(piece int) string {
		return v.link(pieceParameter, strconv.Itoa(piece), "at", "")
	})

	at, _ := strconv.ParseInt(query.Get("at"), 10, 64) // else the first match
	data.highlight(data.Query, at)
	return v.recordingScreen(&p.outline, data), nil
}

// recordingScreen adds what the player and the search results have in common.
func (v *visit) recordingScreen(o *recordingOutline, data recordingPage) *screen {
	id := o.first.RequestID
	data.Summary = "Started " + exactly(o.first.Time, v.cfg.Now()) + "."
	if o.ended {
		data.Summary += " Length " + replay.Clock(o.activity) + "."
	}
	data.Links = []cell{
		{Text: "Why it was allowed", Link: "/requests/" + url.PathEscape(id)},
		{Text: "Download for asciinema", Link: recordingLink(id) + ".cast"},
	}

	who := clip(cmp.Or(o.first.Actor.Email, o.first.Actor.Subject, "an unauthenticated user"))
	heading := "Recording of " + who + " at " + clip(o.first.Route)
	if account := v.recordedAccount(o); account != "" {
		heading += " as " + clip(account)
	}
	return &screen{Section: "Audit", Title: "Recording", Data: data, Heading: printable(heading),
		Command: "iapmesh export recording --screen " + argument(id)}
}

// recordedAccount returns the account that the user had on the server, or "" if it is unknown. SSH events
// name the account. For other protocols and older proxies, only the decision does.
func (v *visit) recordedAccount(o *recordingOutline) string {
	if o.account != "" {
		return o.account
	}

	mesh, done := v.searcher(v.view, askWithin)
	defer done()
	found, err := mesh.Search(v.r.Context(), &iapmeshv1.QueryRequest{Kind: string(audit.KindDecision),
		Decision: audit.Allow, RequestId: o.first.RequestID, Node: o.first.Node, Limit: 1})
	if err != nil || len(found.Records) == 0 {
		return ""
	}
	return found.Records[0].Detail["account"]
}
