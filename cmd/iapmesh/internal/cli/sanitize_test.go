package cli

import (
	"bytes"
	"testing"
)

func TestSanitizerKeepsOwnColorsAndEscapesControlCharacters(t *testing.T) {
	t.Parallel()
	for text, want := range map[string]string{
		"Ana Çelik, 東京\tok\n":                   "Ana Çelik, 東京\tok\n",
		Painter(true)(Red, "red\x1b[0m") + "\n": "\x1b[31mred\\u001b[0m\x1b[0m\n",
		"\x1b[31mred\x1b[0m\n":                  `\u001b[31mred\u001b[0m` + "\n",
		"\x1b[8mhidden\x1b]0;title":             `\u001b[8mhidden\u001b]0;title`,
		"a\u009b2J\r\u202eb":                    `a\u009b2J\r\u202eb`,
		"\x9b2J":                                `\x9b2J`,
	} {
		var out bytes.Buffer
		if n, err := (sanitizer{&out}).Write([]byte(text)); n != len(text) || err != nil || out.String() != want {
			t.Errorf("sanitizer turns %q into %q (n = %d, error %v), want %q", text, out.String(), n, err, want)
		}
	}
}
