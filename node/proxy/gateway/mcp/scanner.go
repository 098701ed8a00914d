package mcp

import (
	"bytes"
	"slices"
)

const (
	dataField = "data:"
	idField   = "id:"
	maxWord   = 64 // bytes per key; enough for every relevant key, even if fully escaped
)

// lineKind is the kind of the current line in an event stream.
type lineKind uint8

const (
	lineUnknown lineKind = iota // the field name is not complete yet
	lineData
	lineID
	lineOther
)

// scanner tracks the JSON-RPC messages in a response as its bytes pass through, without buffering or delaying
// them. It does not validate them.
type scanner struct {
	isStream bool

	// The framing of an event stream (HTML §9.2.6).
	line      lineKind
	field     [len(dataField)]byte
	column    int // bytes in field
	afterCR   bool
	pendingID bool // the latest id field is not empty
	hasID     bool // like pendingID, but only for complete events

	json jsonPosition
}

// jsonPosition is a scanner's position within one message.
type jsonPosition struct {
	depth             int
	inString, escaped bool
	inResult          bool // the current member of the message is its result
	word              [maxWord]byte
	wordLen           int // the length of word, which holds the start of the last string
}

// nextToken consumes p up to and including the next JSON byte that is neither white space nor inside a
// string, and returns its index. An opening quote counts as such a byte. If there is none, it returns len(p).
func (s *scanner) nextToken(p []byte) int {
	j := &s.json
	for i, b := range p {
		switch {
		case s.isStream && (b == '\n' || b == '\r'):
			s.endLine(b)
		case s.isStream && s.line != lineData:
			s.readField(b)
		case j.inString:
			j.inString = b != '"' || j.escaped
			j.escaped = b == '\\' && !j.escaped
			if j.inString && j.wordLen < maxWord {
				j.word[j.wordLen] = b
				j.wordLen++
			}
		case b > ' ':
			j.advance(b)
			return i
		}
	}
	return len(p)
}

// endLine processes a CR or an LF. An empty line ends the event.
func (s *scanner) endLine(b byte) {
	endsCRLF := b == '\n' && s.afterCR
	if s.column == 0 && !endsCRLF {
		s.hasID, s.json = s.pendingID, jsonPosition{}
	}
	s.line, s.column, s.afterCR = lineUnknown, 0, b == '\r'
}

// readField processes a byte of a line that is not known to be a data line.
func (s *scanner) readField(b byte) {
	if s.line != lineUnknown {
		s.pendingID = s.pendingID || s.line == lineID && b != ' '
		return
	}

	s.field[s.column] = b
	s.column++
	switch name := s.field[:s.column]; {
	case string(name) == dataField:
		s.line = lineData
	case string(name) == idField:
		s.line, s.pendingID = lineID, false
	case len(name) == len(s.field):
		s.line = lineOther
	}
}

// advance processes a JSON byte that is outside a string.
func (j *jsonPosition) advance(b byte) {
	switch b {
	case '"':
		j.inString, j.wordLen = true, 0
	case '{', '[':
		j.depth++
	case '}', ']':
		j.depth--
	case ':':
		if j.depth == 1 {
			j.inResult = j.keyIs("result")
		}
	}
}

// keyIs reports whether the last string matches name, as the most lenient client would compare it.
func (j *jsonPosition) keyIs(name string) bool {
	word := j.word[:j.wordLen]
	if bytes.IndexByte(word, '\\') >= 0 {
		return is(slices.Concat([]byte(`"`), word, []byte(`"`)), name)
	}
	return bytes.EqualFold(word, []byte(name))
}

// atMessageKey reports whether the colon just read follows the named top-level key of the message.
func (j *jsonPosition) atMessageKey(name string) bool { return j.depth == 1 && j.keyIs(name) }

// atResultKey reports whether the colon just read follows the named key of the message's result.
func (j *jsonPosition) atResultKey(name string) bool {
	return j.depth == 2 && j.inResult && j.keyIs(name)
}
