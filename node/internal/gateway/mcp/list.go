package mcp

import (
	"bufio"
	"bytes"
	"errors"
	"fmt"
	"io"
	"net/http"
	"slices"
	"strconv"
	"strings"

	"github.com/iapmesh/iapmesh/internal/target"
	"github.com/iapmesh/iapmesh/internal/wire/cachecontrol"
)

// maxAnswer is the longest message of a server in an answer that may have a list of tools.
const maxAnswer = 16 << 20

var errUnreadable = errors.New("the answer of the MCP server is not a message of JSON-RPC")

// Prepare asks the server for an uncompressed answer, if the proxy has to read it or may have to end it with
// an error.
func (c *Call) Prepare(h http.Header) {
	switch {
	case c.lists || c.mayBeCached():
		h["Accept-Encoding"] = []string{"identity"}
	case c.ID != nil:
		delete(h, "Accept-Encoding") // servers take this for the same, and a tool call saves an allocation
	}
}

// Filter removes the tools and capabilities that the caller may not use from an answer, and makes its
// cacheScope private. It reads JSON with a list at once, and all else as the body is read. After an error,
// nothing more of the answer may be passed on.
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

// filter returns a message without the refused tools, and with a private cacheScope. A message that has
// neither a list nor a cacheScope stays as it is.
func filter(message []byte, allows func(string) bool) ([]byte, error) {
	if bytes.IndexByte(message, '{') < 0 { // such as "Accepted", or an event that keeps a stream open
		return message, nil
	}
	object := bytes.TrimSpace(message)
	if !isValid(message) || object[0] != '{' {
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

// allowed returns a list with the tools that have one name, which is allowed.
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

// is compares a key as the most tolerant client would.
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

// replace returns an object with the same keys, and the values that with returns. Nil removes a key.
func replace(object []byte, with func(key, value []byte) []byte) []byte {
	out := append(make([]byte, 0, len(object)), '{')
	for key, value := range members(object) {
		if value = with(key, value); value == nil {
			continue
		}
		if len(out) > 1 {
			out = append(out, ',')
		}
		out = append(append(append(out, key...), ':'), value...)
	}
	return append(out, '}')
}

// events filters a stream of server-sent events (HTML §9.2.6). It writes each event anew, so that no client
// finds other events in it.
type events struct {
	io.Closer
	lines  *bufio.Scanner
	allows func(string) bool

	reserve  Reserve
	reserved int // the longest event so far: the buffer of lines does not shrink

	afterCR  bool   // the last line ended with CR, so an LF belongs to it
	searched int    // bytes of the next line that do not end it
	fields   []byte // of the event that is being read, but for its data
	data     []byte // its lines, each with an LF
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
		if err := e.pass(""); err != nil { // some clients take an event without an end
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

// pass writes the event that was read.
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

// split finds lines, which end with LF, CR or both. It does not wait for what follows a CR.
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
