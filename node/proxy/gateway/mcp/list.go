package mcp

import (
	"bufio"
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"slices"
	"strconv"
	"strings"

	"github.com/iapmesh/iapmesh/internal/wire/cachecontrol"
	"github.com/iapmesh/iapmesh/node/resource/target"
)

// maxAnswer is the size limit for a server's message in a response that may contain a list of tools.
const maxAnswer = 16 << 20

var errUnreadable = errors.New("the answer of the MCP server is not a message of JSON-RPC")

// Prepare requests an uncompressed response if the proxy has to parse it, or may have to end it with an
// error.
func (c *Call) Prepare(h http.Header) {
	switch {
	case c.lists || c.mayBeCached():
		h["Accept-Encoding"] = []string{"identity"}
	case c.ID != nil:
		delete(h, "Accept-Encoding") // servers treat this like identity, and it saves an allocation
	}
}

// Filter removes the tools and capabilities that the caller may not use from a response, and makes its
// cacheScope private. A JSON response that may contain a list is filtered immediately, and other responses
// are filtered as the body is read. After an error, no more of the response may be forwarded.
func (c *Call) Filter(res *http.Response, allows func(tool string) bool, reserve Reserve) error {
	if !c.lists && !c.mayBeCached() || res.StatusCode >= http.StatusMultipleChoices || res.ContentLength == 0 {
		return nil
	}
	if coding := res.Header.Get("Content-Encoding"); coding != "" && coding != "identity" {
		return errors.New("the MCP server has compressed its answer, although it was asked not to")
	}
	res.Header.Del("Etag")
	cachecontrol.MakePrivate(res.Header, res.StatusCode, nil)

	if !c.lists {
		res.Body = &privateBody{ReadCloser: res.Body, scanner: scanner{isStream: IsStream(res.Header)}}
		res.ContentLength = -1
		res.Header.Del("Content-Length")
		return nil
	}

	if kind, _, _ := strings.Cut(res.Header.Get("Content-Type"), ";"); strings.EqualFold(strings.TrimSpace(kind),
		"text/event-stream") {
		e := &events{Closer: res.Body, lines: bufio.NewScanner(res.Body), allows: allows, reserve: reserve}
		e.lines.Buffer(nil, maxAnswer)
		e.lines.Split(e.split)
		res.Body, res.ContentLength = e, -1
		res.Header.Del("Content-Length")
		return nil
	}

	body, err := readAll(res.Body, res.ContentLength, maxAnswer, reserve)
	if err == nil {
		body, err = filter(body, allows)
	}
	if err != nil {
		return err
	}

	res.Body = struct {
		io.Reader
		io.Closer
	}{bytes.NewReader(body), res.Body}
	if length := int64(len(body)); length != res.ContentLength {
		res.ContentLength = length
		res.Header.Set("Content-Length", strconv.Itoa(len(body)))
	}
	return nil
}

// filter returns a message without the denied tools, and with a private cacheScope. A message that has
// neither a list nor a cacheScope is returned unchanged.
func filter(message []byte, allows func(string) bool) ([]byte, error) {
	if bytes.IndexByte(message, '{') < 0 { // not JSON, such as "Accepted" or a keep-alive event
		return message, nil
	}

	object := bytes.TrimSpace(message)
	if !json.Valid(message) || object[0] != '{' {
		return nil, errUnreadable
	}

	changes := false
	for key, result := range members(object) {
		changes = changes || is(key, "result") && has(result, "tools", "capabilities", cacheScopeKey)
	}
	if !changes {
		return message, nil
	}

	return replace(object, func(key, result []byte) []byte {
		if !is(key, "result") || result[0] != '{' {
			return result
		}
		return replace(result, func(key, value []byte) []byte {
			switch {
			case is(key, "tools"):
				return allowed(value, allows)
			case is(key, "capabilities"):
				return declared(value, allows)
			case is(key, cacheScopeKey):
				return []byte(privateScope)
			}
			return value
		})
	}), nil
}

// allowed filters a JSON list of tools, keeping those that have exactly one name and are allowed.
func allowed(tools []byte, allows func(string) bool) []byte {
	if tools[0] != '[' {
		return []byte("[]")
	}

	var kept [][]byte
	for tool, rest := next(tools[1:]); tool != nil; tool, rest = next(rest) {
		if tool[0] != '{' {
			continue
		}

		name, names := "", 0
		for key, value := range members(tool) {
			if is(key, "name") {
				name, names = text(value), names+1
			}
		}
		if names == 1 && target.IsToolName(name) && allows(name) {
			kept = append(kept, tool)
		}
	}
	return fmt.Appendf(nil, "[%s]", bytes.Join(kept, []byte(",")))
}

// is reports whether a quoted key matches name case-insensitively, as the most lenient client would compare
// it.
func is(key []byte, name string) bool { return strings.EqualFold(text(key), name) }

// has reports whether a value is an object with one of these keys.
func has(value []byte, names ...string) bool {
	if value[0] == '{' {
		for key := range members(value) {
			if slices.ContainsFunc(names, func(name string) bool { return is(key, name) }) {
				return true
			}
		}
	}
	return false
}

// replace returns a copy of object in which each value is replaced by the result of transform. A nil result
// removes the key.
func replace(object []byte, transform func(key, value []byte) []byte) []byte {
	out := append(make([]byte, 0, len(object)), '{')
	for key, value := range members(object) {
		if value = transform(key, value); value == nil {
			continue
		}
		if len(out) > 1 {
			out = append(out, ',')
		}
		out = append(append(append(out, key...), ':'), value...)
	}
	return append(out, '}')
}

// events filters a stream of server-sent events (HTML §9.2.6). It re-encodes each event, so that no client
// can parse the stream differently.
type events struct {
	io.Closer
	lines  *bufio.Scanner
	allows func(string) bool

	reserve  Reserve
	reserved int // the size of the longest event so far, since the line buffer never shrinks

	afterCR  bool   // the last line ended with CR, so a following LF is part of that ending
	searched int    // bytes of the next line already searched for a line ending
	fields   []byte // the current event's fields, except for data
	data     []byte // the current event's data lines, each ending in LF
	out      bytes.Buffer
	err      error
}

func (e *events) Read(p []byte) (int, error) {
	for e.out.Len() == 0 && e.err == nil {
		e.err = e.readLine()
	}
	if e.out.Len() == 0 {
		return 0, e.err
	}
	return e.out.Read(p)
}

func (e *events) readLine() error {
	if !e.lines.Scan() {
		if err := e.lines.Err(); err != nil {
			return fmt.Errorf("read an event: %w", err)
		}
		if err := e.pass(""); err != nil { // some clients accept an unterminated event
			return err
		}
		return io.EOF
	}

	line := bytes.TrimPrefix(e.lines.Bytes(), []byte("\uFEFF"))
	if len(line) == 0 {
		return e.pass("\n")
	}
	if len(e.fields)+len(e.data)+len(line) > maxAnswer {
		return errTooLong
	}

	switch field, value, _ := bytes.Cut(line, []byte(":")); string(field) {
	case "": // a comment keeps the connection open
		e.out.Write(line)
		e.out.WriteByte('\n')
	case "data":
		e.data = append(append(e.data, bytes.TrimPrefix(value, []byte(" "))...), '\n')
	case "event", "id", "retry":
		e.fields = append(append(e.fields, line...), '\n')
	}
	return nil
}

// pass filters the current event and writes it to e.out.
func (e *events) pass(end string) error {
	data, err := filter(e.data, e.allows)
	if err != nil {
		return err
	}
	e.out = *bytes.NewBuffer(e.fields)
	for line := range bytes.Lines(data) {
		e.out.WriteString("data: ")
		e.out.Write(bytes.TrimSuffix(line, []byte("\n")))
		e.out.WriteByte('\n')
	}
	e.out.WriteString(end)
	e.fields, e.data = nil, nil
	return nil
}

// split is a bufio.SplitFunc for lines that end with LF, CR or CRLF. It does not wait for the byte after a
// CR.
func (e *events) split(b []byte, atEnd bool) (advance int, line []byte, _ error) {
	if more := len(b) + len(e.fields) + len(e.data) - e.reserved; more > 0 {
		if err := e.reserve(more); err != nil {
			return 0, nil, err
		}
		e.reserved += more
	}

	start := 0
	if e.afterCR && len(b) > 0 && b[0] == '\n' {
		start = 1
	}

	from := max(start, e.searched)
	if i := bytes.IndexAny(b[from:], "\r\n"); i >= 0 {
		e.afterCR, e.searched = b[from+i] == '\r', 0
		return from + i + 1, b[start : from+i], nil
	}

	if atEnd && len(b) > start {
		e.searched = 0
		return len(b), b[start:], nil
	}
	e.searched = len(b)
	return 0, nil, nil
}
