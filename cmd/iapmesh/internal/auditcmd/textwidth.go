package auditcmd

import (
	"strings"
	"unicode"

	"golang.org/x/text/width"
)

// The functions in this file measure text in terminal columns. The text must not contain control characters.

// runeWidth returns how many columns a character occupies. Where terminals disagree, it returns the larger
// width, so that a line never exceeds its limit.
func runeWidth(r rune) int {
	const emojiSelector = '\ufe0f' // widens the previous character to two columns

	if r != emojiSelector && unicode.In(r, unicode.Mn, unicode.Me) {
		return 0
	}
	if kind := width.LookupRune(r).Kind(); kind == width.EastAsianWide || kind == width.EastAsianFullwidth {
		return 2
	}
	return 1
}

func textWidth(text string) (columns int) {
	for _, r := range text {
		columns += runeWidth(r)
	}
	return columns
}

// cutAt splits text after the last character that fits into the given number of columns.
func cutAt(text string, columns int) (head, rest string) {
	for i, r := range text {
		columns -= runeWidth(r)
		if columns < 0 {
			return text[:i], text[i:]
		}
	}
	return text, ""
}

// truncate returns text if it fits into the given number of columns, and otherwise its beginning and "…".
func truncate(text string, columns int) string {
	if textWidth(text) <= columns {
		return text
	}

	head, _ := cutAt(text, columns-1)
	return head + "…"
}

// wrap breaks text into lines of at most the given width, at spaces where possible.
func wrap(text string, columns int) (lines []string) {
	for text != "" {
		line, rest := cutAt(text, columns)
		if space := strings.LastIndexByte(line, ' '); rest != "" && space > 0 {
			line, rest = text[:space], text[space+1:]
		}
		lines = append(lines, line)
		text = rest
	}
	return lines
}
