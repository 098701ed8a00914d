package mcp

import (
	"io"
	"net/http"
	"strings"
	"sync/atomic"
)

// Outcome inspects a response body as it is read. It detects failed calls, which the HTTP status does not
// reveal, and whether the client could resume the response's stream.
type Outcome struct {
	io.ReadCloser
	failure atomic.Pointer[string]

	scanner   scanner
	canResume bool // the client's revision of MCP has resumable streams
	// failsAfter is set after a key whose value can signal a failure. The call has failed if that value starts
	// with this byte. It is 0 at all other times.
	failsAfter byte
}

// Watch wraps a response's body in an Outcome. It returns nil for a call without a tool.
func (c *Call) Watch(res *http.Response) *Outcome {
	if c.Tool == "" || c.ID == nil || res.StatusCode != http.StatusOK {
		return nil
	}

	o := &Outcome{ReadCloser: res.Body, scanner: scanner{isStream: IsStream(res.Header)},
		canResume: c.revision < statelessRevision}
	res.Body = o
	return o
}

// IsStream reports whether a response with these headers is an event stream.
func IsStream(h http.Header) bool {
	return strings.HasPrefix(strings.ToLower(h.Get("Content-Type")), "text/event-stream")
}

// Failure describes how the call failed, without quoting the server. It returns "" if no failure was seen.
func (o *Outcome) Failure() string {
	if o == nil || o.failure.Load() == nil {
		return ""
	}
	return *o.failure.Load()
}

// Resumable reports whether the client could resume the stream if it were cut now. That needs a revision
// before 2026-07-28, and an event with an id. It must not be called during a Read.
func (o *Outcome) Resumable() bool { return o != nil && o.canResume && o.scanner.hasID }

func (o *Outcome) Read(p []byte) (int, error) {
	n, err := o.ReadCloser.Read(p)
	for rest := p[:n]; ; {
		i := o.scanner.nextToken(rest)
		if i == len(rest) {
			return n, err
		}
		o.token(rest[i])
		rest = rest[i+1:]
	}
}

// token processes a JSON byte that is outside a string.
func (o *Outcome) token(b byte) {
	switch {
	case b != o.failsAfter:
	case b == '{':
		o.failure.Store(new("the MCP server has answered with a JSON-RPC error"))
	default:
		o.failure.Store(new("the tool has reported an error"))
	}

	switch at := &o.scanner.json; {
	case b == ':' && at.atMessageKey("error"):
		o.failsAfter = '{'
	case b == ':' && at.atResultKey("isError"):
		o.failsAfter = 't'
	default:
		o.failsAfter = 0
	}
}
