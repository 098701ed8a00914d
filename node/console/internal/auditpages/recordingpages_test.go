package auditpages

import (
	"fmt"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/replay"
	"github.com/iapmesh/iapmesh/audit/transcript"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/access/recordings"
	"github.com/iapmesh/iapmesh/node/console/internal/web/webtest"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// feedOutput calls add with one piece of output for each text. All pieces have the same time, as in a burst
// of output.
func feedOutput(add func(*transcript.Piece) error, terminal bool, texts ...string) {
	for i, text := range texts {
		piece := &transcript.Piece{Record: audit.Record{Time: time.Unix(1, 0), Content: &audit.Content{Data: []byte(text)},
			Detail: map[string]string{"event": "output", "piece": fmt.Sprint(i + 1), "terminal": fmt.Sprint(terminal)}}}
		if add(piece) != nil {
			return
		}
	}
}

func TestRecordingPagerShowsPageNumberAndNavigationLinks(t *testing.T) {
	t.Parallel()
	halfPage := strings.Repeat("a\n", recordingPageLines/2)
	for from, want := range map[int]string{
		0: "Page 1 of 4 Next=3 Last=7",
		5: "Page 3 of 4 First=1 Previous=3 Next=7 Last=7",
		6: "Page 3 of 4, continued First=1 Previous=5 Next=7 Last=7",
		7: "Page 4 of 4 First=1 Previous=5",
	} {
		p := newPart(from)
		feedOutput(p.add, false, slices.Repeat([]string{halfPage}, 8)...)

		pages := p.outline.pager(p.next, strconv.Itoa)
		got := pages.Text
		for _, link := range pages.Links {
			got += " " + link.Text + "=" + link.Link
		}
		if got != want {
			t.Errorf("pager from piece %d = %q, want %q", from, got, want)
		}
	}
}

func TestRecordingPageCountIsBounded(t *testing.T) {
	t.Parallel()
	var o recordingOutline
	feedOutput(o.add, false, slices.Repeat([]string{strings.Repeat("a", maxReadAhead/32)}, 40)...)

	if got := o.pager(2, strconv.Itoa).Text; got != "Page 1 of at least 32" {
		t.Errorf("pager text = %q, want \"Page 1 of at least 32\"", got)
	}
}

func TestRecordingLengthExcludesIdleTimeBeforeEnd(t *testing.T) {
	t.Parallel()
	var o recordingOutline
	for i, event := range []string{"shell", "output", "exit", "end"} {
		o.add(&transcript.Piece{Record: audit.Record{Time: time.Unix(int64(i)*60, 0),
			Detail: map[string]string{"event": event}}})
	}

	if o.activity != time.Minute {
		t.Errorf("recording length = %s, want 1m", o.activity)
	}
}

func TestRecordingSearchFindsRenderedTextOnItsPage(t *testing.T) {
	t.Parallel()
	s := newRecordingSearch("Needle", 0)
	feedOutput(func(p *transcript.Piece) error {
		s.outline.lines = recordingPageLines // each piece starts a page
		return s.add(p)
	}, true, "İ nee\x1b[31mdle\r\n", "hay\r\nNEE", "DLE\r\n", "needle\r\x1b[K")
	s.renderer.Finish()

	var got []string
	for _, row := range s.results(func(...string) string { return "" }).Rows {
		got = append(got, row.Cells[0].Text+"|"+row.Cells[1].Text+"|"+row.Cells[1].Small)
	}
	slices.Sort(got)
	want := []string{"0:00, page 1|İ needle|", "0:00, page 3|NEEDLE|", "0:00, page 4|needle|Erased"}
	if !slices.Equal(got, want) {
		t.Errorf("search results = %q, want %q", got, want)
	}
}

func TestRecordingSearchIsBoundedAndContinues(t *testing.T) {
	t.Parallel()
	texts := []string{strings.Repeat("x"+strings.Repeat("-", 200)+"\n", 300), "hay\n", "last x\n"}
	s := newRecordingSearch("x", 0)
	feedOutput(func(p *transcript.Piece) error {
		if pieceNumber(p) == 3 {
			s.took = renderWithin
		}
		return s.add(p)
	}, false, texts...)

	results := s.results(func(pairs ...string) string { return strings.Join(pairs, "=") })
	if results.Caption != "300 matching lines from 0:00 to 0:00. Showing the first 200." ||
		results.Pages.Next.Link != "piece=2" || !strings.HasSuffix(s.matches[0].excerpt, "…") {
		t.Errorf("caption = %q, next link = %q, excerpt = %q; want 200 of 300 matches, a link to piece=2 and a truncated excerpt",
			results.Caption, results.Pages.Next.Link, s.matches[0].excerpt)
	}

	rest := newRecordingSearch("x", s.next)
	feedOutput(rest.add, false, texts...)
	if rest.total != 1 || rest.matches[0].piece != 3 || rest.next != 0 {
		t.Errorf("continued search: matches = %v, next piece = %d; want one match in piece 3 and no next piece",
			rest.matches, rest.next)
	}
}

func TestRecordingOfLostProxyIsNotShownAsOpen(t *testing.T) {
	t.Parallel()
	began := time.Unix(100, 0)
	r := webtest.NewRequest("/", map[string]*keyring.Node{
		"live": {ID: "live", State: keyring.NodeActive}, "killed": {ID: "killed", State: keyring.NodeActive}},
		&iapmeshv1.Status{Nodes: []*iapmeshv1.NodeStatus{{Node: &iapmeshv1.Node{Id: "live"}, Live: true}}})

	for _, c := range []struct {
		node    string
		started time.Duration // when the node last started, relative to the start of the recording
		want    string
	}{
		{"live", -time.Second, "Still open, or not fully stored yet"},
		{"live", time.Second, "Ended, time unknown"},
		{"killed", -time.Second, "Probably interrupted"},
		{"removed", -time.Second, "Ended, time unknown"},
	} {
		if got := connectedFor(r, recordings.Recording{Node: c.node, Time: began}, began.Add(c.started)); got.Text != c.want {
			t.Errorf("case %+v: connectedFor = %q, want %q", c, got.Text, c.want)
		}
	}
}

func TestWideTerminalUsesFullPageWidth(t *testing.T) {
	t.Parallel()
	for columns, want := range map[int64]bool{100: false, 101: true} {
		page := recordingPage{Film: &replay.Film{Frames: [][]int64{{0, 80}, {1, columns}, {2, 80}}}}
		if page.Wide() != want {
			t.Errorf("with %d columns, Wide should be %t but is not", columns, want)
		}
	}
}

func TestLongRecordingIsSplitIntoParts(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		text      string
		terminal  bool
		maxPieces int // the maximum number of pieces in one part
		halts     bool
	}{
		"many lines":    {text: strings.Repeat("a\n", 1000), maxPieces: 5},
		"much text":     {text: strings.Repeat("a", 8191) + "\n", maxPieces: 65},
		"one huge line": {text: strings.Repeat("a", 8192), maxPieces: 67},
		// Each correction repeats its whole line.
		"erased lines": {text: strings.Repeat("a", 1599) + strings.Repeat("x\by\b", 1500), terminal: true, maxPieces: 1,
			halts: true},
	} {
		pieces := make([]*transcript.Piece, c.maxPieces+2)
		for i := range pieces {
			pieces[i] = &transcript.Piece{Record: audit.Record{Time: time.Now(), Detail: map[string]string{
				"event": "output", "piece": fmt.Sprint(i + 1), "terminal": fmt.Sprint(c.terminal)}}}
			pieces[i].Record.SetContent([]byte(c.text))
		}

		rendered, next, halted := renderPart(pieces, 0)
		if rendered > c.maxPieces || next != rendered+1 || halted != c.halts {
			t.Errorf("%s: rendered %d pieces, next = %d, halted = %t; want at most %d, next right after them, halted = %v",
				name, rendered, next, halted, c.maxPieces, c.halts)
		}
		if last, next, _ := renderPart(pieces, len(pieces)); last != 1 || next != 0 {
			t.Errorf("%s: the last part has %d pieces and next = %d, want 1 and 0", name, last, next)
		}
	}
}

func renderPart(pieces []*transcript.Piece, from int) (rendered, next int, halted bool) {
	p := newPart(from)
	for _, piece := range pieces {
		if p.add(piece) != nil {
			break
		}
	}
	return p.pieces, p.next, p.halted
}
