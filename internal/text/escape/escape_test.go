package escape_test

import (
	"encoding/json"
	"strings"
	"testing"
	"unicode"
	"unicode/utf8"

	"github.com/iapmesh/iapmesh/internal/text/escape"
)

func TestLineEscapesOnlyWhatReadersCannotSee(t *testing.T) {
	t.Parallel()
	for name, tc := range map[string]struct{ text, want string }{
		"terminal controls": {"\x1b[2J\u009b\x7f", `\u001b[2J\u009b\u007f`},
		"line breaks":       {"a\r\n\tb\u2028", `a\r\n\tb\u2028`},
		"formatting":        {"\u202eab\u200bc\U000E0041", `\u202eab\u200bc\udb40\udc41`},
		"joiner in ASCII":   {"r\u200dm", `r\u200dm`},
		"not UTF-8":         {"a\xffb\xe2", `a\xffb\xe2`},

		"quotes and backslashes": {`"a\n" isn't b`, `"a\n" isn't b`},
		"other scripts":          {"Zoë 山田\u3000太郎 \ufffd", "Zoë 山田\u3000太郎 \ufffd"},
		"joiners in a word":      {"می\u200cخواهم 👩\u200d💻", "می\u200cخواهم 👩\u200d💻"},
	} {
		if got := escape.Line(tc.text); got != tc.want {
			t.Errorf("%s: Line(%q) = %q, want %q", name, tc.text, got, tc.want)
		}
	}
}

func TestLinesKeepsLineFeedsAndTabs(t *testing.T) {
	t.Parallel()
	if got, want := escape.Lines("a\tb\r\n\x1b"), "a\tb\\r\n\\u001b"; got != want {
		t.Errorf("Lines = %q, want %q", got, want)
	}
}

func FuzzLine(f *testing.F) {
	for _, seed := range []string{"a\x1b\x7f\u009b", "\u202e\u200d\U000E0041", "é\u200d\xff\u200d"} {
		f.Add(seed)
	}
	f.Fuzz(func(t *testing.T, text string) {
		got := escape.Line(text)
		if !utf8.ValidString(got) || strings.ContainsFunc(got, unicode.IsControl) || escape.Line(got) != got {
			t.Fatalf("Line(%q) = %q, want printable text that needs no more escaping", text, got)
		}

		document, _ := json.Marshal(text)
		var decoded string
		if err := json.Unmarshal([]byte(escape.Line(string(document))), &decoded); err != nil || decoded != string([]rune(text)) {
			t.Fatalf("the escaped JSON of %q decodes as %q, %v; want the same text", text, decoded, err)
		}
	})
}
