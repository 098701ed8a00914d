package auditpages

import (
	"bufio"
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/url"
	"strconv"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/collect"
	"github.com/iapmesh/iapmesh/audit/replay"
	"github.com/iapmesh/iapmesh/audit/searchlog"
	"github.com/iapmesh/iapmesh/audit/transcript"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/escape"
	"github.com/iapmesh/iapmesh/internal/text/shell"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/console/internal/auditview"
	"github.com/iapmesh/iapmesh/node/console/internal/ui"
	"github.com/iapmesh/iapmesh/node/console/internal/web"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const downloadWithin = 10 * time.Minute

func recordingLink(request string) string {
	return "/requests/" + url.PathEscape(request) + "/recording"
}

func shortRequestID(id string) string { return id[:min(len(id), audit.ShortID)] }

// readRecording is the only way in which the console reads recorded content. Aggregators trust this node and
// never see the session, so this function must check the role and audit the access.
func readRecording(
	r *web.Request, timeout time.Duration, visit func(*transcript.Piece) error,
) (*transcript.Result, error) {
	who := cmp.Or(r.Session.Email, r.Session.Subject)
	by := audit.Actor{Subject: r.Session.Subject, Email: r.Session.Email, SessionID: r.Session.ID}
	req := &iapmeshv1.ReadRecordingRequest{RequestId: strings.ToLower(r.PathValue("request"))}
	if err := r.Session.Role.Require(keyring.Owner, who, "read recording"); err != nil {
		r.Refusals.Record(r.SourceIP(), searchlog.RefusedReading(by, req.RequestId, r.Now()))
		return nil, err
	}
	if err := collect.CheckRequestID(req.RequestId); err != nil {
		return nil, err
	}

	record := collect.RecordOfReading(by, req.RequestId, r.Now())
	record.SourceIP = r.SourceAddress()
	if err := r.AuditLog.Record(r.Context(), record); err != nil {
		return nil, fault.Wrap(fault.Unavailable, err)
	}
	var sources []transcript.Source
	for _, n := range auditview.ActiveAggregators(r.View) {
		conn, err := r.DialAggregator(n)
		if err != nil {
			return nil, err
		}
		defer conn.Close()
		sources = append(sources,
			transcript.Source{Name: n.Name, Client: iapmeshv1.NewRecordingServiceClient(conn)})
	}
	ctx, cancel := context.WithTimeout(r.Context(), timeout)
	defer cancel()

	result, err := transcript.Read(ctx, sources, req, visit)
	if result == nil { // nothing was found
		for _, silent := range auditview.SilentProxies(r) {
			err = fmt.Errorf("%w. %s", err, silent)
		}
	}
	return result, err
}

// downloadRecording streams a recording as an asciicast file, which includes notes about any gaps.
func downloadRecording(r *web.Request) {
	buffered := bufio.NewWriter(r.Writer)
	out, started := transcript.NewCast(buffered), false
	result, err := readRecording(r, downloadWithin, func(p *transcript.Piece) error {
		if h := r.Writer.Header(); !started {
			name := strings.ToLower(shortRequestID(r.PathValue("request"))) // validated by readRecording
			h.Set("Content-Type", "application/x-asciicast")
			h.Set("Content-Disposition", `attachment; filename="recording-`+name+`.cast"`)
			h.Set("X-Content-Type-Options", "nosniff")
			h.Set("Cross-Origin-Resource-Policy", "same-origin")
			h.Set("Cache-Control", "no-store")
		}
		started = true
		return out.Add(p)
	})

	if !started {
		r.Fail(err)
	} else if err == nil && out.Finish(result.Notes) == nil { // writes fail only if the connection is lost
		_ = buffered.Flush()
	}
}

// These limits cap the cost of rendering a recording, because users control what is recorded and this node is
// part of the quorum. A page ends with the first piece of the recording that reaches one of the limits.
const (
	maxTranscript = 512 << 10 // bytes of text
	maxLines      = 5000
	maxFilm       = 4 << 20 // bytes of frames
	renderWithin  = 3 * time.Second
	// The last piece is cut off, with a note on the page, when it reaches this multiple of a limit.
	overflow     = 2
	maxRenderers = 2 // concurrent renderings
)

// pieceParameter is the query parameter that selects a page's first piece.
const pieceParameter = "piece"

var errPageFull = errors.New("the page is full")

type recordingPage struct {
	Summary string
	Notes   []string
	Links   []ui.Cell
	Blocks  []block
	Marks   []transcriptLine
	Film    *replay.Film // nil if there was no terminal output
	End     int64        // milliseconds since the recording began
	Pages   *recordingPager

	Query   string
	Matches *ui.Table // search results, shown in place of the player
}

// besideTranscript is the maximum terminal width, in columns, that is still legible at half the page's width.
const besideTranscript = 100

// Wide reports whether the player needs most of the width of the page.
func (p recordingPage) Wide() bool {
	return p.Film != nil && p.Film.Columns() > besideTranscript
}

// block is a run of transcript lines that are either all erased or all visible.
type block struct {
	Erased string // a label such as "3 erased lines"; empty for visible lines
	Lines  []transcriptLine
}

type transcriptLine struct {
	MS          int64
	Clock, Text string
	Kind        replay.Kind
	Matches     bool // true if the line contains the search text
	Target      bool // true if a search result links to this line
}

// part accumulates one rendered page of a recording.
type part struct {
	recordingPage
	renderer *replay.Renderer
	film     replay.Film
	outline  recordingOutline
	next     int // the first piece of the next part, or 0
	pieces   int
	took     time.Duration // total rendering time
	began    time.Time     // when the current piece started rendering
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
		last.Erased = ui.Count(len(last.Lines), "erased line")
	}
	if l.Mark != "" {
		line.Text = l.Mark
		p.Marks = append(p.Marks, line)
	}
}

// renderRecording passes the pieces of the recording to add, and then finishes the renderer. It returns notes
// about anything that is missing.
func (h *handlers) renderRecording(
	r *web.Request, add func(*transcript.Piece) error, renderer *replay.Renderer,
) ([]string, error) {
	select {
	case h.renderers <- struct{}{}:
		defer func() { <-h.renderers }()
	case <-r.Context().Done():
		return nil, fault.Wrap(fault.Unavailable, r.Context().Err())
	}

	result, err := readRecording(r, auditview.SearchTimeout, add)
	if err != nil && !errors.Is(err, errPageFull) {
		return nil, err
	}
	renderer.Finish()

	var notes []string
	for _, note := range result.Notes {
		notes = append(notes, escape.Lines(note))
	}
	return notes, nil
}

func (h *handlers) showRecording(r *web.Request) (*web.Page, error) {
	query := r.URL.Query()
	from, _ := strconv.Atoi(query.Get(pieceParameter)) // defaults to the first piece
	if text := strings.TrimSpace(query.Get("q")); text != "" {
		return h.searchRecording(r, text, from)
	}

	p := newPart(from)
	notes, err := h.renderRecording(r, p.add, p.renderer)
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
		notes = append(notes, auditview.SilentProxies(r)...)
	}

	data := p.recordingPage
	data.Notes, data.Query = notes, query.Get("mark")
	data.End = min(p.renderer.Elapsed(), p.outline.activity).Milliseconds()
	if len(p.film.Frames) > 0 {
		data.Film = &p.film
	}
	data.Pages = p.outline.pager(p.next, func(piece int) string {
		return r.URLWith(pieceParameter, strconv.Itoa(piece), "at", "")
	})

	at, _ := strconv.ParseInt(query.Get("at"), 10, 64) // defaults to the first match
	data.highlight(data.Query, at)
	return finishRecordingPage(r, &p.outline, data), nil
}

// finishRecordingPage builds the page elements that the player and the search results share.
func finishRecordingPage(r *web.Request, o *recordingOutline, data recordingPage) *web.Page {
	id := o.first.RequestID
	data.Summary = "Started " + ui.ExactTime(o.first.Time, r.Now()) + "."
	if o.ended {
		data.Summary += " Length " + replay.Clock(o.activity) + "."
	}
	data.Links = []ui.Cell{
		{Text: "Why it was allowed", Link: "/requests/" + url.PathEscape(id)},
		{Text: "Download for asciinema", Link: recordingLink(id) + ".cast"},
	}

	who := ui.Clip(cmp.Or(o.first.Actor.Email, o.first.Actor.Subject, "an unauthenticated user"))
	heading := "Recording of " + who + " at " + ui.Clip(o.first.Route)
	if account := recordedAccount(r, o); account != "" {
		heading += " as " + ui.Clip(account)
	}
	return &web.Page{Section: "Audit", Title: "Recording", Data: data, Heading: escape.Lines(heading),
		Command: "iapmesh export recording --screen " + shell.Operand(id)}
}

// recordedAccount returns the account that the user had on the server, or "" if it is unknown. SSH events
// include the account. For other protocols and older proxies, it is only in the decision record.
func recordedAccount(r *web.Request, o *recordingOutline) string {
	if o.account != "" {
		return o.account
	}

	mesh, done := auditview.Searcher(r.Env, r.View, web.QueryTimeout)
	defer done()
	found, err := mesh.Search(r.Context(), &iapmeshv1.QueryRequest{Kind: string(audit.KindDecision),
		Decision: audit.Allow, RequestId: o.first.RequestID, Node: o.first.Node, Limit: 1})
	if err != nil || len(found.Records) == 0 {
		return ""
	}
	return found.Records[0].Detail["account"]
}
