package transcript_test

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"strings"
	"testing"
	"time"
	"unicode"
	"unicode/utf8"

	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/transcript"
	"github.com/iapmesh/iapmesh/internal/fault"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

type event = *iapmeshv1.ReadRecordingResponse

// aggregator is a fake aggregator that streams the given events, followed by err or io.EOF.
type aggregator struct {
	grpc.ClientStream
	events []event
	err    error
}

func (a *aggregator) ReadRecording(
	context.Context, *iapmeshv1.ReadRecordingRequest, ...grpc.CallOption,
) (iapmeshv1.RecordingService_ReadRecordingClient, error) {
	return a, nil
}

func (a *aggregator) Recv() (event, error) {
	if len(a.events) == 0 {
		return nil, cmp.Or(a.err, io.EOF)
	}
	next := a.events[0]
	a.events = a.events[1:]
	return next, nil
}

func aggregatorWith(events ...event) *aggregator { return &aggregator{events: events} }

// piece returns piece number n, with a timestamp of n half seconds. details are alternating names and
// values.
func piece(n int, name, content string, details ...string) event {
	r := audit.Record{Kind: audit.KindOutcome, RequestID: "4f1c20b7", Time: time.UnixMilli(int64(500 * n)),
		Detail: map[string]string{"event": name, "piece": fmt.Sprint(n)}}
	for i := 0; i < len(details); i += 2 {
		r.Detail[details[i]] = details[i+1]
	}
	if content != "" {
		r.SetContent([]byte(content))
	}
	return &iapmeshv1.ReadRecordingResponse{Id: fmt.Sprint("px-1/run/", n), Record: r.AppendWithContent(nil)}
}

func out(n int, text string) event { return piece(n, "output", text, "terminal", "true") }
func end(n int) event              { return piece(n, "end", "", "last", "true") }

func changed(e event, change func(event)) event {
	change(e)
	return e
}

func write(to func(io.Writer) *transcript.Writer, aggregators ...*aggregator) (string, bool, error) {
	var sources []transcript.Source
	for i, a := range aggregators {
		sources = append(sources, transcript.Source{Name: fmt.Sprint("agg-", i), Client: a})
	}

	var text strings.Builder
	w := to(&text)
	result, err := transcript.Read(context.Background(), sources, new(iapmeshv1.ReadRecordingRequest), w.Add)
	if err != nil {
		return "", false, err
	}
	err = w.Finish(result.Notes)
	return text.String(), result.Incomplete, err
}

func TestCastWriterProducesAsciicast(t *testing.T) {
	t.Parallel()
	got, _, err := write(transcript.NewCast, aggregatorWith(piece(1, "resize", "", "columns", "100", "rows", "99999"),
		out(2, "\x1b[1m\xe2\x82"), out(3, "\xac\xff😀\n"), piece(4, "output", "a\n"),
		piece(5, "command", "", "command", "sh"), piece(6, "input", "id\n"), out(7, "[iapmesh: x]"), end(8)))

	const want = `{"version":2,"width":100,"height":1000,"timestamp":0}
[0.000000,"r","100x1000"]
[0.500000,"o","\u001b[1m"]
[1.000000,"o","\u20ac\ufffd\ud83d\ude00\u000a"]
[1.500000,"o","a\u000d\u000a"]
[2.000000,"m","command command=\u0022sh\u0022"]
[2.500000,"m","input"]
[2.500000,"i","id\u000a"]
[3.000000,"m","output"]
[3.000000,"o","[iapmesh: x]"]
`
	if got != want || err != nil {
		t.Errorf("asciicast differs from the expected one (error: %v); got:\n%s", err, got)
	}
}

func TestTextWriterEscapesOutputAndNotesMissingPieces(t *testing.T) {
	t.Parallel()
	stripped := func(e event) { e.Record = audit.WithoutContent(e.Record) }
	const one = "[iapmesh: The recording is not complete: 1 piece is missing.]\n"
	for name, c := range map[string]struct {
		from    []*aggregator
		want    string // expected prefix of the text
		missing bool
	}{
		"escaped": {from: []*aggregator{aggregatorWith(out(1, "<b>\x1b]0;\u009b\u202e\xff\rü\r"), out(2, "\n\xe2"), end(3))},
			want: `<b>\u001b]0;\u009b\u202e\xff\rü` + "\n" + `\xe2` + "\n"},
		"copies and parts": {from: []*aggregator{aggregatorWith(out(1, "a"), changed(out(2, "b"), stripped)),
			aggregatorWith(out(2, "b"), out(3, "c"), out(2, "b"), end(4))}, want: "abc\n"},
		"a gap": {from: []*aggregator{aggregatorWith(out(1, "a"), out(3, "c"), end(4))}, missing: true,
			want: "a\n[iapmesh: 1 piece is missing]\nc\n" + one},
		"no beginning": {from: []*aggregator{aggregatorWith(end(3))}, missing: true, want: "[iapmesh: 2 pieces are missing]\n"},
		"content was removed": {from: []*aggregator{aggregatorWith(changed(out(1, "a"), stripped), end(2))}, missing: true,
			want: "[iapmesh: 1 piece is missing]\n" + one},
		"no end": {from: []*aggregator{aggregatorWith(out(1, "a"))}, want: "a\n[iapmesh: The end of the recording is missing"},
		"other events": {from: []*aggregator{aggregatorWith(piece(1, "command", "", "text", "ls\n"), piece(2, "cut", ""), end(3))},
			want: "[iapmesh: command text=\"ls\\n\"]\n[iapmesh: the rest was not recorded]\n"},
		"like a note": {from: []*aggregator{aggregatorWith(out(1, "[iapmesh: a]\n[\u0456apmesh: b]\n\u034f[c]\n\uff3bd]\n  [iap"),
			out(2, "mesh: e] [f]:"), end(3))},
			want: "\\[iapmesh\\: a]\n\\[\u0456apmesh: b]\n\u034f\\[c]\n\\\uff3bd]\n  [iapmesh\\: e] [f]:\n"},
		"input": {from: []*aggregator{aggregatorWith(piece(1, "input", "a", "channel", "1"), piece(2, "input", "b", "channel", "1"),
			out(3, "c"), piece(4, "input", "d", "channel", "2"), piece(5, "cut", "", "of", "input"), out(6, "e"), end(7))},
			want: "[iapmesh: input channel=\"1\"]\nab\n[iapmesh: output]\nc\n[iapmesh: input channel=\"2\"]\nd\n" +
				"[iapmesh: the rest of the input was not recorded]\ne\n"},
		"another node": {from: []*aggregator{aggregatorWith(out(1, "a"), changed(out(2, "x"), func(e event) { e.Id = "px-2/run/2" }),
			out(2, "b"), end(3))}, want: "ab\n" + `[iapmesh: Showing the events of request "4f1c20b7" at node "px-1".`},
		"an answer breaks off": {from: []*aggregator{{events: []event{out(1, "a")}, err: io.ErrClosedPipe}},
			missing: true, want: "a\n[iapmesh: The end"},
		"an aggregator is down": {from: []*aggregator{aggregatorWith(end(1)), {err: io.ErrClosedPipe}},
			want: "[iapmesh: More pieces may be on an aggregator that could not be read completely: aggregator agg-1"},
	} {
		got, missing, err := write(transcript.NewText, c.from...)
		if !strings.HasPrefix(got, c.want) || missing != c.missing || err != nil {
			t.Errorf("%s: incomplete = %t, error = %v, text:\n%s\nwant incomplete = %v, no error, and the prefix %q",
				name, missing, err, got, c.missing, c.want)
		}
	}

	if _, _, err := write(transcript.NewText, aggregatorWith()); !fault.Is(err, fault.NotFound) {
		t.Errorf("reading a recording without events: got error %v, want NotFound", err)
	}
}

// The output must not depend on how the bytes are split into pieces. It must contain no terminal control
// characters, and nothing that could be mistaken for an iapmesh note.
func FuzzWrite(f *testing.F) {
	f.Add("a\n[iap", "mesh: end]")
	f.Add("a\r", "\n\xf0\x9f")
	f.Add("\x1b\xf0\x9f\x98", "\x80\x7f\"\\\xc2\x9b")
	f.Fuzz(func(t *testing.T, a, b string) {
		if len(a)+len(b) > audit.MaxContent || a == "" || b == "" {
			return
		}

		text, _, _ := write(transcript.NewText, aggregatorWith(out(1, a), out(2, b), end(3)))
		whole, _, _ := write(transcript.NewText, aggregatorWith(out(1, a+b), end(2)))
		cast, _, _ := write(transcript.NewCast, aggregatorWith(out(1, a), out(2, b), end(3)))

		played := ""
		for _, line := range strings.Split(strings.TrimSpace(cast), "\n")[1:] {
			var at float64
			var code, data string
			if err := json.Unmarshal([]byte(line), &[]any{&at, &code, &data}); err != nil {
				t.Fatal(err)
			}
			played += data
		}

		isControl := func(r rune) bool { return unicode.IsControl(r) && r != '\n' && r != '\t' }
		if text != whole || played != string([]rune(a+b)) || !utf8.ValidString(text+cast) ||
			strings.ContainsFunc(text+cast, isControl) || strings.Contains("\n"+text, "\n[") ||
			strings.Contains(text, "[iapmesh:") {
			t.Errorf("text = %q, cast = %q; want output that is independent of the split, valid UTF-8, and free of control characters and fake notes",
				text, cast)
		}
	})
}
