package mcp

import (
	"io"
	"net/http"
	"strings"
	"sync/atomic"
)

// Outcome notices in an answer that a call has failed, which the status of HTTP does not say. It reads the
// bytes as they pass, so an answer of any length takes no memory and does not wait. It does not validate
// them.
type Outcome struct {
	io.ReadCloser
	failure atomic.Pointer[string]

	isStream bool
	column   int  // how much of "data:" the line of a stream has begun with
	skip     bool // the rest of this line is no data

	depth             int
	inString, escaped bool
	word              []byte // the beginning of the last string
	inResult          bool
	next              byte // if the next value begins with this byte, the call has failed; 0: it has no meaning
}

const (
	dataField = "data:"
	maxWord   = len("isError") + 1
)

// Watch begins to read along with an answer. It returns nil for a call without a tool.
func (c *Call) Watch(res *http.Response) *Outcome {
	if c.Tool == "" || c.ID == nil || res.StatusCode != http.StatusOK {
		return nil
	}
	o := &Outcome{ReadCloser: res.Body, word: make([]byte, 0, maxWord), isStream: IsStream(res.Header)}
	res.Body = o
	return o
}

// IsStream reports whether an answer with these headers is an event stream.
func IsStream(h http.Header) bool {
	return strings.HasPrefix(strings.ToLower(h.Get("Content-Type")), "text/event-stream")
}

// Failure says how the call has failed, without words of the server. It is empty if nothing says so.
func (o *Outcome) Failure() string {
	if o == nil || o.failure.Load() == nil {
		return ""
	}
	return *o.failure.Load()
}

func (o *Outcome) Read(p []byte) (int, error) {
	n, err := o.ReadCloser.Read(p)
	for _, b := range p[:n] {
		switch {
		case o.isStream && (b == '\n' || b == '\r'):
			o.column, o.skip = 0, false
		case o.skip:
		case o.isStream && o.column < len(dataField):
			o.skip = b != dataField[o.column]
			o.column++
		case o.inString:
			o.inString = b != '"' || o.escaped
			o.escaped = b == '\\' && !o.escaped
			if o.inString && len(o.word) < maxWord {
				o.word = append(o.word, b)
			}
		case b > ' ':
			o.token(b)
		}
	}
	return n, err
}

// token takes a byte of JSON outside of strings.
func (o *Outcome) token(b byte) {
	switch {
	case b != o.next:
	case b == '{':
		o.failure.Store(new("the MCP server has answered with a JSON-RPC error"))
	default:
		o.failure.Store(new("the tool has reported an error"))
	}
	o.next = 0
	switch b {
	case '"':
		o.inString, o.word = true, o.word[:0]
	case '{', '[':
		o.depth++
	case '}', ']':
		o.depth--
	case ':':
		if o.depth == 1 {
			o.inResult = string(o.word) == "result"
		}
		if o.depth == 1 && string(o.word) == "error" {
			o.next = '{'
		} else if o.depth == 2 && o.inResult && string(o.word) == "isError" {
			o.next = 't'
		}
	}
}
