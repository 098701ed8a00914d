package replay_test

import (
	"bytes"
	"encoding/json"
	"fmt"
	"os"
	"runtime"
	"slices"
	"strings"
	"testing"
	"time"
	"unicode"
	"unicode/utf8"

	"github.com/google/go-cmp/cmp"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/replay"
	"github.com/iapmesh/iapmesh/audit/transcript"
)

type piece = *transcript.Piece

// event returns a piece for the named event. details are alternating names and values.
func event(name, content string, details ...string) piece {
	r := audit.Record{Kind: audit.KindOutcome, Time: time.Unix(1, 0), Detail: map[string]string{"event": name}}
	for pair := range slices.Chunk(details, 2) {
		r.Detail[pair[0]] = pair[1]
	}
	if content != "" {
		r.SetContent([]byte(content))
	}
	return &transcript.Piece{Record: r}
}

func prints(text string) piece { return event("output", text, "terminal", "true") }

func resize(columns, rows int) piece {
	return event("resize", "", "columns", fmt.Sprint(columns), "rows", fmt.Sprint(rows))
}

func after(seconds float64, p piece) piece {
	p.Record.Time = p.Record.Time.Add(time.Duration(seconds * float64(time.Second)))
	return p
}

// cast loads the terminal output of a real program from testdata/NAME.cast.
func cast(t testing.TB, name string) []piece {
	t.Helper()
	data, err := os.ReadFile("testdata/" + name + ".cast")
	if err != nil {
		t.Fatal(err)
	}

	pieces := []piece{resize(80, 24)}
	for _, line := range slices.Collect(bytes.Lines(data))[1:] {
		var at float64
		var code, text string
		if err := json.Unmarshal(line, &[]any{&at, &code, &text}); err != nil {
			t.Fatal(err)
		}
		pieces = append(pieces, after(at, prints(text)))
	}
	return pieces
}

// render returns the transcript as the CLI prints it, without the indentation of the timestamps.
func render(erased bool, film *replay.Film, pieces ...piece) string {
	var out strings.Builder
	text := &replay.Text{To: &out, Erased: erased}
	r := replay.New(text.Add, film)
	for _, p := range pieces {
		r.Add(p)
	}
	r.Finish()
	_ = text.Finish(r.Elapsed(), nil)
	return strings.TrimSpace(strings.ReplaceAll(out.String(), "\n   ", "\n"))
}

// screens plays a film and returns the text of each frame. Styled text is followed by its classes in
// braces.
func screens(film *replay.Film) (all []string) {
	rows := map[int64]string{}
	for _, frame := range film.Frames {
		for pair := range slices.Chunk(frame[5:], 2) {
			rows[pair[0]] = ""
			for span := range slices.Chunk(film.Rows[pair[1]], 2) {
				rows[pair[0]] += strings.TrimSuffix(span[0]+"{"+span[1]+"}", "{}")
			}
		}

		var screen string
		for y := range frame[2] {
			screen += rows[y] + "\n"
		}
		all = append(all, strings.TrimRight(screen, "\n"))
	}
	return all
}

// Each golden .txt file in testdata has the transcript and the last screen. UPDATE=1 regenerates the files.
func TestRealProgramOutputMatchesGoldenFiles(t *testing.T) {
	t.Parallel()
	for _, name := range []string{"bash", "top", "vim"} {
		var film replay.Film
		got := render(false, &film, cast(t, name)...)
		all := screens(&film)
		got += "\n\nThe last screen:\n" + all[len(all)-1] + "\n"

		if os.Getenv("UPDATE") != "" {
			_ = os.WriteFile("testdata/"+name+".txt", []byte(got), 0o600)
		}
		want, _ := os.ReadFile("testdata/" + name + ".txt")
		if diff := cmp.Diff(string(want), got); diff != "" {
			t.Errorf("%s: transcript and last screen (-want +got):\n%s", name, diff)
		}
	}
}

func TestTranscriptRendersTerminalSequencesAndEvents(t *testing.T) {
	t.Parallel()
	missing := prints("two\r\n")
	missing.Missing = 2

	for name, c := range map[string]struct {
		pieces []piece
		want   string // expected transcript; 0:00 timestamps are omitted
	}{
		"a correction": {[]piece{prints("$ echo helo\b \blo wrld\b\b\b\x1b[1@o\r\n")},
			"~ $ echo helo\n| $ echo hello world"},
		"a shortened command": {[]piece{prints("$ ls -l\b\b\b\x1b[K\r\n")}, "~ $ ls -l\n| $ ls"},
		"erased at once":      {[]piece{prints("secret\r\x1b[Kfine\r\n")}, "~ secret\n| fine"},
		"overwritten at once": {[]piece{prints("secret\rpublic\r\n")}, "~ secret\n| public"},
		"a command that ran":  {[]piece{prints("$ rm -r x\r\n\x1b[A\x1b[2K$ ls\r\n")}, "| $ rm -r x\n| $ ls"},
		"cleared":             {[]piece{prints("secret\x1b[2J\x1b[3J\x1b[Hfine\x1bc")}, "| secret\n| fine"},
		"on the other screen": {[]piece{prints("a\x1b[?1049hsecret\x1b[?1049lb")}, "| a\n| secret\n| ab"},
		"concealed":           {[]piece{prints("\x1b[8msecret")}, "| secret"},
		"in the clipboard": {[]piece{prints("a\r\n\x1b]52;c;c2Vj\ab")},
			"| a\n~ control string: 52;c;c2Vj\n| b"},
		"a string without end": {[]piece{prints("\x1b_one\ntwo")}, `~ control string: one\ntwo`},
		"beyond the margin":    {[]piece{resize(3, 2), prints("\x1b[?7labcd")}, "~ abc\n| abd"},
		"wrapped":              {[]piece{resize(4, 3), prints("abcdefg\r\nabc日本")}, "| abcdefg\n| abc 日本"},
		"longer than the screen": {[]piece{resize(2, 2), prints("abcdefghi")},
			"| abcd\n| efgh\n| i"},
		"scrolled": {[]piece{resize(9, 2), prints("1\r\n2\r\n3\r\n4")}, "| 1\n| 2\n| 3\n| 4"},
		"shrunk": {[]piece{prints("one\r\ntwo\r\nthree"), resize(2, 2), prints("\r\nx")},
			"| one\n| two\n| three\n| x"},
		"resized, then cleared": {[]piece{prints("$ a\r\nA\r\n$ "), resize(120, 24),
			prints("\r\x1b[K$ clear\r\n\x1b[H\x1b[J")}, "| $ a\n| A\n~ $\n| $ clear"},
		"shortened after a note": {[]piece{prints("$ rm /x"), event("exit", ""), prints("\b\x1b[K\r\n")},
			"| $ rm /x\n[iapmesh: exit]\n| $ rm /"},
		"the same again": {[]piece{resize(2, 9), prints("abc"), resize(3, 9), prints("\r\nabc\x1b[2J\x1b[Habc")},
			"| abc\n| abc\n| abc"},
		"joiners":     {[]piece{prints("👩\u200d💻 r\u200dm")}, "| 👩💻 r\ufffdm"},
		"insert mode": {[]piece{prints("ac\b\x1b[4hb")}, "| abc"},
		"split":       {[]piece{prints("gr\xc3"), prints("\xbcn e\u0301\x1b["), prints("1m!")}, "| grün e\u0301!"},
		"not text":    {[]piece{prints("a\xe0bc\u202ed\u009b")}, "| a\ufffdbc\ufffdd\ufffd"},
		"queries":     {[]piece{prints("\x1b[6n\x1b[c\x1b[>c\x1b[?2048h\x1b[?1$pa")}, "| a"},
		"a forged note": {[]piece{prints("[iapmesh: exit]"), event("exit", "", "status", "0")},
			"| [iapmesh\\: exit]\n[iapmesh: exit status=0]"},
		"missing pieces": {[]piece{prints("one\r\n\x1b]"), missing},
			"| one\n[iapmesh: 2 pieces are missing]\n| two"},
		"a huge terminal": {[]piece{resize(1<<31, 1<<31), prints("a")},
			"[iapmesh: the terminal has 2147483648 columns and 2147483648 rows, and is shown with 300 and 100]\n| a"},
		"drawn in place": {[]piece{prints("\x1b[Ha1\x1b[2Hb"), after(1, prints("\x1b[Ha2\x1b[2Hbc")),
			after(3, prints("\x1b[Ha3"))}, "~ a1\n0:01 | a2\n0:01 | bc\n0:03 | a3"},
		"without a terminal": {[]piece{event("command", "", "channel", "1", "command", "sh\nid"),
			event("input", "ls\n", "channel", "1"), event("output", "a\x1b[2K\r\n\nb"), event("output", "c"),
			event("cut", "")},
			"[iapmesh: command channel=1]\n> sh\n> id\n[iapmesh: input channel=1]\n| ls\n[iapmesh: output]\n" +
				"| a\\u001b[2K\n| \n| bc\n[iapmesh: the rest was not recorded]"},
		"a command beside a terminal": {[]piece{prints("$ ls\r\n$ "), event("command", "", "command", "id"),
			event("output", "root\n"), prints("w\r\n")}, "| $ ls\n| $\n[iapmesh: command]\n> id\n| root\n| $ w"},
		"SQL": {[]piece{event("statement", "", "statement", "1", "sql", "select $1\n  from t"),
			event("parameters", "$1 = 7\n"), event("result", "", "sql", "select", "message", "no t")},
			"[iapmesh: statement 1]\n> select $1\n>   from t\n[iapmesh: parameters]\n| $1 = 7\n" +
				`[iapmesh: result message="no t"]`},
		"MCP": {[]piece{event("arguments", `{"q":1}`)}, "[iapmesh: arguments]\n| {\"q\":1}"},
	} {
		got := strings.ReplaceAll(render(true, nil, c.pieces...), "0:00 ", "")
		if diff := cmp.Diff(c.want, got); diff != "" {
			t.Errorf("%s: transcript (-want +got):\n%s", name, diff)
		}
	}
}

func TestPlaybackFramesCaptureScreenStylesAndCursor(t *testing.T) {
	t.Parallel()
	var film replay.Film
	render(false, &film, resize(10, 2), prints("\x1b[1;34mdir"), after(0.01, prints("\x1b[m \x1b[8;31;41mx\x1b[m")),
		after(1, prints("\r\n\x1b(0q\x1b(B\r\nb")), after(2, prints("\x1b[?1049h\x1b[7mvi")),
		after(3, prints("\x1b[?1049l")), after(4, resize(10, 3)), after(4, prints("\r\nc")))

	want := []string{"dir{f4 b} x{g1}", "─\nb", "vi{g7}", "─\nb", "─\nb\nc"}
	if diff := cmp.Diff(want, screens(&film)); diff != "" {
		t.Errorf("screens (-want +got):\n%s", diff)
	}
	if got, want := film.Frames[1][:5], []int64{1000, 10, 2, 1, 1}; !slices.Equal(got, want) {
		t.Errorf("time, size and cursor of the second frame = %v, want %v", got, want)
	}
}

// costly lists the sequences that cause a terminal emulator the most work, or unbounded work.
var costly = []string{"\n", "x\n", "\x1b[2J", "\x1bc", "\x1b[?1049hx\n\x1b[?1049l", "x\x1b[999999999b", "x\b",
	"\x1b[999999999I", "\x1b[999999999X", "\x1b[999999999@", "\x1b[2;999999999r\x1b[999999999S", "\u0301",
	"\x1b[?69h\x1b[2;999s\x1b[L", "\x1b[41m\x1b[J", "\x1b]8;;link\ax", "x\by\b"}

// This test is not parallel, because it measures the heap.
func TestRendererMemoryIsBounded(t *testing.T) {
	heap := func() int64 {
		var stats runtime.MemStats
		runtime.GC()
		runtime.ReadMemStats(&stats)
		return int64(stats.HeapAlloc)
	}

	before := heap()
	r := replay.New(func(l replay.Line) {
		if strings.Contains(l.Text, "cannot be rendered") {
			t.Errorf("the renderer gave up with %q, want all output rendered", l.Text)
		}
	}, nil)

	r.Add(resize(1<<30, 1<<30))
	for _, text := range costly {
		r.Add(prints(strings.Repeat(text, 3)))
	}
	r.Add(prints("\x1b]52;" + strings.Repeat("x", 1<<16)))

	if held := heap() - before; held > 32<<20 {
		t.Errorf("heap held by the renderer = %d bytes, want at most 32 MiB", held)
	}
	r.Finish()
}

func TestHaltStopsRenderingAndReportsSkippedBytes(t *testing.T) {
	t.Parallel()
	var got []string
	r := replay.New(func(l replay.Line) { got = append(got, l.Text) }, nil)
	r.Halt = func() bool { return len(got) > 0 }
	r.Add(prints("a\x1b[2J" + strings.Repeat("\n", 8187)))
	if want := []string{"a", "8128 bytes of output are not rendered here"}; !slices.Equal(got, want) {
		t.Errorf("lines = %q, want %q", got, want)
	}
}

// words are the sequences that expand substitutes for bytes from 0x90 up, so that the fuzzer quickly finds
// whole escape sequences.
var words = slices.Concat(costly, strings.Split("日|\r|\b|\t|abcde|\x1b7|\x1b8|\x1bM|\x1bP|\x1b(0", "|"),
	strings.Fields(strings.ReplaceAll("^A ^B ^C ^D ^H ^2;2H ^99;99H ^J ^1J ^K ^1K ^2K ^L ^2L ^M ^2M ^P ^2P ^@ ^2@ ^S ^T "+
		"^X ^2X ^2;3r ^1;2r ^r ^4h ^4l ^?7l ^?7h ^?1049h ^?1049l ^38;5;9;7m ^Z ^3g", "^", "\x1b[")))

func expand(text string) string {
	var out []byte
	for _, b := range []byte(text) {
		if i := int(b) - 0x90; i >= 0 && i < len(words) {
			out = append(out, words[i]...)
		} else {
			out = append(out, b)
		}
	}
	return string(out)
}

// FuzzRender prints a letter between arbitrary bytes. The transcript must contain the letter, whatever
// follows it.
func FuzzRender(f *testing.F) {
	for _, text := range costly {
		f.Add(uint8(9), uint8(3), uint8(4), text, text)
	}
	f.Add(uint8(5), uint8(4), uint8(2), "日本\x1b[2;3r\x1b7\x1b[4h", "\b\x1b[P\x1b[@\x1bM\x1b[M\x1b8\x1b[1J\x1b[T")

	f.Fuzz(func(t *testing.T, columns, rows, later uint8, before, rest string) {
		before, rest = expand(before), expand(rest)
		for _, letter := range []string{"Ω", "語"} {
			var film replay.Film
			half := len(rest) / 2
			got := render(true, &film, resize(int(columns%20), int(rows%8)), prints(before+letter),
				after(1, prints(rest[:half]+"\x00")), after(3, resize(int(later%20), int(rows%8+later/128))),
				after(3, prints(rest[half:]+"\x00")))
			if !strings.Contains(got, letter) || strings.Contains(got, "cannot be rendered") {
				t.Errorf("transcript lacks the letter %s or reports a rendering failure: %q", letter, got)
			}

			got += strings.Join(screens(&film), "\n")
			isControl := func(r rune) bool { return !unicode.IsGraphic(r) && r != '\n' && r != '\t' }
			if strings.ContainsFunc(got, isControl) || !utf8.ValidString(got) {
				t.Errorf("output has control characters or invalid UTF-8, want plain text: %q", got)
			}
		}
	})
}
