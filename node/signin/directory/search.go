package directory

import (
	"bytes"
	"strings"
	"unicode/utf8"
)

// Search is a case-insensitive substring search. It does not allocate for ASCII fields, so it is cheap enough
// to scan all users. It is not safe for concurrent use.
type Search struct{ text, buffer []byte }

// NewSearch returns a Search for text.
func NewSearch(text string) *Search { return &Search{text: []byte(strings.ToLower(text))} }

// In reports whether the fields, joined by spaces, contain the text.
func (s *Search) In(field string, more ...string) bool {
	s.buffer = append(s.buffer[:0], field...)
	for _, next := range more {
		s.buffer = append(append(s.buffer, ' '), next...)
	}

	for i, c := range s.buffer {
		switch {
		case c >= utf8.RuneSelf:
			return bytes.Contains(bytes.ToLower(s.buffer), s.text)
		case 'A' <= c && c <= 'Z':
			s.buffer[i] = c - 'A' + 'a'
		}
	}
	return bytes.Contains(s.buffer, s.text)
}
