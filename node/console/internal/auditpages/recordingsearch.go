package auditpages

import (
	"cmp"
	"strconv"
	"strings"
	"time"
	"unicode/utf8"

	"github.com/iapmesh/iapmesh/audit/replay"
	"github.com/iapmesh/iapmesh/audit/transcript"
	"github.com/iapmesh/iapmesh/node/console/internal/ui"
	"github.com/iapmesh/iapmesh/node/console/internal/web"
)

const (
	maxRecordingMatches = 200 // further matches are counted but not listed
	matchContext        = 80  // characters on each side of a match
)

// recordingSearch finds text in the rendered transcript, so colors and line editing do not hide a match.
// It stops after renderWithin or maxReadAhead, and another request can continue from there.
type recordingSearch struct {
	outline  recordingOutline
	needle   string // in lower case
	renderer *replay.Renderer
	searched []piecePosition
	took     time.Duration
	began    time.Time // when the current piece started rendering
	halted   bool      // part of a piece was skipped
	next     int       // the piece at which to continue, or 0

	matches []recordingMatch
	total   int
}

type piecePosition struct {
	piece int
	at    time.Duration
}

type recordingMatch struct {
	piecePosition
	excerpt string
	kind    replay.Kind
}

func newRecordingSearch(text string, from int) *recordingSearch {
	s := &recordingSearch{outline: recordingOutline{from: from}, needle: strings.ToLower(text)}
	s.renderer = replay.New(s.addLine, nil)
	s.renderer.Halt = func() bool {
		s.halted = s.took+time.Since(s.began) >= overflow*renderWithin
		return s.halted
	}
	return s
}

func (s *recordingSearch) add(piece *transcript.Piece) error {
	n := pieceNumber(piece)
	if s.took >= renderWithin || s.outline.add(piece) != nil {
		s.next = n
		if len(s.searched) > 1 { // overlap, because a match can span two pieces
			s.next = s.searched[len(s.searched)-1].piece
		}
		return errPageFull
	}

	// The renderer emits lines with a delay, and identifies a line's piece only by its time, which many pieces
	// can share. Replace the time with a counter, so that Line.At is an index into s.searched.
	indexed := *piece
	indexed.Record.Time = time.Unix(0, int64(len(s.searched)))
	if n < s.outline.from {
		s.renderer.Skip(&indexed)
		return nil
	}

	s.searched = append(s.searched, piecePosition{n, s.outline.elapsed})
	s.began = time.Now()
	s.renderer.Add(&indexed)
	s.took += time.Since(s.began)
	return nil
}

func (s *recordingSearch) addLine(l replay.Line) {
	before, _, found := strings.Cut(strings.ToLower(l.Text), s.needle)
	if !found {
		return
	}

	s.total++
	if s.total > maxRecordingMatches {
		return
	}

	// ToLower preserves the number of characters, but not the number of bytes.
	text, at := []rune(l.Text), utf8.RuneCountInString(before)
	to := min(at+utf8.RuneCountInString(s.needle)+matchContext, len(text))
	from := min(max(at-matchContext, 0), to)
	excerpt := string(text[from:to])
	if from > 0 {
		excerpt = "…" + excerpt
	}
	if to < len(text) {
		excerpt += "…"
	}
	s.matches = append(s.matches, recordingMatch{s.searched[int(l.At)], excerpt, l.Kind})
}

// searchRecording shows the recording's page with search results in place of the player.
func (h *handlers) searchRecording(r *web.Request, text string, from int) (*web.Page, error) {
	s := newRecordingSearch(text, from)
	notes, err := h.renderRecording(r, s.add, s.renderer)
	if err != nil {
		return nil, err
	}
	if s.halted {
		notes = append(notes, "Some output is too expensive to render and was not searched. Run the command at "+
			"the bottom of the page to export all of it.")
	}

	results := s.results(r.URLWith)
	return finishRecordingPage(r, &s.outline, recordingPage{Query: text, Notes: notes, Matches: results}), nil
}

// results lists the matches. link returns the current URL with some parameters replaced.
func (s *recordingSearch) results(link func(pairs ...string) string) *ui.Table {
	scope := "in the whole recording."
	if len(s.searched) == 0 {
		scope = "after the end of the recording."
	} else if s.next > 0 || s.outline.from > 1 {
		scope = "from " + replay.Clock(s.searched[0].at) + " to " + replay.Clock(s.outline.elapsed) + "."
	}

	t := &ui.Table{Columns: []string{"Time", "Line"}, Empty: "No matching lines " + scope,
		Caption: ui.Count(s.total, "matching line") + " " + scope,
		Pages: &ui.Pager{Previous: ui.Cell{Text: "Back to the recording",
			Link: link("q", "", pieceParameter, "")}}}
	if s.total > len(s.matches) {
		t.Caption += " Showing the first " + ui.Number(len(s.matches)) + "."
	}
	if s.next > 0 {
		t.Pages.Text = "The rest of the recording has not been searched yet."
		t.Pages.Next = ui.Cell{Text: "Search the rest", Link: link(pieceParameter, strconv.Itoa(s.next))}
	}

	labels := map[replay.Kind]string{replay.Erased: "Erased", replay.Note: "Note from the mesh"}
	for _, m := range s.matches {
		page := s.outline.pageOf(m.piece)
		target := link("q", "", pieceParameter, strconv.Itoa(s.outline.starts[page-1]), "mark", s.needle,
			"at", strconv.FormatInt(m.at.Milliseconds(), 10))
		t.Add(ui.Cell{Text: replay.Clock(m.at) + ", page " + ui.Number(page), Link: target + "#match"},
			ui.Cell{Text: m.excerpt, Code: true, Wraps: true, Small: labels[m.kind]})
	}
	return t
}

// highlight marks the lines that contain text. The first match at or after ms becomes the link target.
func (p *recordingPage) highlight(text string, ms int64) {
	if text == "" {
		return
	}

	var target *transcriptLine
	needle := strings.ToLower(text)
	for _, b := range p.Blocks {
		for i := range b.Lines {
			line := &b.Lines[i]
			line.Matches = strings.Contains(strings.ToLower(line.Text), needle)
			if line.Matches && line.MS >= ms {
				target = cmp.Or(target, line)
			}
		}
	}
	if target != nil {
		target.Target = true
	}
}
