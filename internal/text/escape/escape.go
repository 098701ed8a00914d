// Package escape makes untrusted text safe to show. The result cannot control a terminal, reorder a line or
// hide characters, and escaping it again changes nothing.
//
// Characters are escaped as in JSON, such as \n or \u001b, so escaping a JSON document keeps its meaning. A
// byte that is not UTF-8 becomes \xff. Backslashes stay as they are, so the result cannot be decoded.
package escape

import (
	"fmt"
	"strings"
	"unicode"
	"unicode/utf16"
	"unicode/utf8"
)

// Line escapes control characters and invisible formatting, so that the result is one line.
func Line(text string) string { return except("", text) }

// Lines is like Line, but keeps line feeds and tabs.
func Lines(text string) string { return except("\n\t", text) }

func except(kept, text string) string {
	var out []byte
	copied, previous := 0, rune(0)
	for i, r := range text {
		isInvalid := r == utf8.RuneError && !strings.HasPrefix(text[i:], string(utf8.RuneError))
		switch {
		case isInvalid:
			out = fmt.Appendf(append(out, text[copied:i]...), `\x%02x`, text[i])
			copied, previous = i+1, 0
		case isHidden(r, previous) && !strings.ContainsRune(kept, r):
			out = appendEscape(append(out, text[copied:i]...), r)
			copied, previous = i+utf8.RuneLen(r), 0
		default:
			previous = r
		}
	}

	if out == nil {
		return text
	}
	return string(out) + text[copied:]
}

// isHidden reports whether a reader would not see r, which follows the given character.
func isHidden(r, previous rune) bool {
	switch {
	case r < utf8.RuneSelf:
		return unicode.IsControl(r)
	case unicode.Is(unicode.Join_Control, r): // Persian, Indic scripts and emoji need joiners
		return previous < utf8.RuneSelf
	}
	return unicode.In(r, unicode.Cc, unicode.Cf, unicode.Zl, unicode.Zp)
}

func appendEscape(out []byte, r rune) []byte {
	if i := strings.IndexRune("\n\r\t", r); i >= 0 {
		return append(out, '\\', "nrt"[i])
	}

	for _, unit := range utf16.AppendRune(nil, r) {
		out = fmt.Appendf(out, `\u%04x`, unit)
	}
	return out
}
