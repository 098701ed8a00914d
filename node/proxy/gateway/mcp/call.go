// Package mcp parses Model Context Protocol calls over Streamable HTTP, in revisions 2026-07-28, 2025-11-25
// and 2025-06-18, and removes denied tools from the server's lists.
//
// Invariants. The server receives exactly the bytes that were parsed. A request that two servers could
// interpret differently is refused. A response that may contain a list of tools is not forwarded if it cannot
// be parsed.
//
// Package node/proxy authenticates the caller, and authorizes, records and forwards the call.
package mcp

import (
	"bytes"
	"encoding/json"
	"slices"
	"strings"
	"unicode"
	"unicode/utf8"

	"github.com/iapmesh/iapmesh/node/resource/target"
)

// Size limits for a message.
const (
	maxName = 256 // bytes in a method or an ID
	maxKeys = 64  // keys in params
)

const (
	callTool     = "tools/call"
	listTools    = "tools/list"
	listen       = "subscriptions/listen"
	readResource = "resources/read"
)

// statelessRevision is the first revision without sessions and resumable streams. Revisions sort as strings.
const statelessRevision = "2026-07-28"

// inputKey is the params key in which a client sends the input that the server requested, when it repeats a
// call.
const inputKey = "inputResponses"

// Call is a request to an MCP server. A GET or DELETE request has no message.
type Call struct {
	Body   []byte
	ID     json.RawMessage // nil if the message expects no response
	Method string          // empty for a response to the server, or if there is no message
	// Tool is the name that policies evaluate: the tool's name for tools/call, and otherwise the method. It is
	// empty for the calls that every client needs in order to connect.
	Tool string
	// Accompanies is set if Tool is a method that only continues an earlier call, and so needs no rule of its
	// own.
	Accompanies bool
	// Arguments holds the tool's arguments as they were sent, or the params of another method. It is nil if
	// Tool is empty.
	Arguments []byte
	// Input is the client's reply to a request from the server, such as a form that the user filled in. It is
	// the inputResponses of a tool call or, before revision 2026-07-28, the result or error of a response. For
	// other methods, inputResponses is part of Arguments.
	Input   []byte
	Session string // the client's Mcp-Session-Id

	revision string // the client's Mcp-Protocol-Version; empty if it sent none

	// name is the value that the Mcp-Name header must match, or nil if the header does not apply to the method.
	name  []byte
	uri   []byte // the uri in params
	lists bool   // the response may contain a list of tools or capabilities
}

// Listens reports whether the response may be an open-ended stream.
func (c *Call) Listens() bool { return c.Body == nil || c.Method == listen }

// Object returns the prompt or resource that the call refers to, and the detail key under which to record it.
// URIs are stripped of the parts that often contain secrets: user info, query, fragment, and the content of
// data: URIs.
func (c *Call) Object() (key, name string) {
	switch c.Method {
	case "prompts/get":
		key, name = "prompt", text(c.name)
	case readResource, "resources/subscribe", "resources/unsubscribe":
		key, name = "resource", withoutSecrets(text(c.uri))
	}
	return key, strings.ToValidUTF8(name[:min(len(name), maxName)], "")
}

func withoutSecrets(uri string) string {
	if i := strings.IndexAny(uri, "?#"); i >= 0 {
		uri = uri[:i]
	}
	scheme, rest, _ := strings.Cut(uri, ":")
	if strings.EqualFold(scheme, "data") {
		return "data:"
	}
	rest, hasHost := strings.CutPrefix(rest, "//")
	host, _, _ := strings.Cut(rest, "/")
	if at := strings.LastIndexByte(host, '@'); hasHost && at >= 0 {
		return scheme + "://" + rest[at+1:]
	}
	return uri
}

// Parse parses one JSON-RPC message. On error, the returned Call still has the ID if it could be read.
func Parse(body []byte) (Call, *Error) {
	c := Call{Body: body}
	if !utf8.Valid(body) || !json.Valid(body) {
		return c, bad(codeParse, "the body is not valid JSON in UTF-8")
	}

	var m [6][]byte
	others, err := pick(bytes.TrimSpace(body), m[:], "jsonrpc", "id", "method", "params", "result", "error")
	if err != nil {
		return c, err
	}

	version, id, method, params, result, failure := m[0], m[1], m[2], m[3], m[4], m[5]
	named := id != nil && len(id) <= maxName && strings.IndexByte(`"-0123456789`, id[0]) >= 0
	if named && method != nil {
		c.ID = id
	}

	switch {
	case others > 0 || string(version) != `"2.0"`:
		return c, bad(codeRequest, "the body is not a message of JSON-RPC 2.0")
	case method == nil && params == nil && (result == nil) != (failure == nil):
		c.Input = failure
		if result != nil && !isEmpty(result) { // the response to a ping is empty
			c.Input = result
		}
		return c, nil
	case method == nil || result != nil || failure != nil:
		return c, bad(codeRequest, "a message must have one of method, result and error")
	case id != nil && !named:
		return c, bad(codeRequest, "the id must be a number or a short string")
	}

	if c.Method = text(method); !isWord(c.Method) {
		c.Method = ""
		return c, bad(codeRequest, "the method must be a short string of visible ASCII characters")
	}
	return c, c.readParams(params)
}

// readParams extracts the tool from params. It does so even if the message has no ID, because a server may
// also run a call that expects no response.
func (c *Call) readParams(params []byte) *Error {
	var p [5][]byte
	if !isNull(params) {
		if _, err := pick(params, p[:], "name", "arguments", "uri", "notifications", inputKey); err != nil {
			return err
		}
	}

	name, arguments, uri, notifications := p[0], p[1], p[2], p[3]
	c.uri = uri
	switch c.Method {
	case callTool:
		tool := text(name)
		if !target.IsToolName(tool) {
			return bad(codeParams, "the name of the tool is missing, too long, or has invisible characters")
		}
		c.Tool, c.Arguments, c.name = tool, arguments, name
		if !isNull(p[4]) {
			c.Input = p[4]
		}
		return nil
	case "initialize", "ping", "server/discover", listTools:
		return nil
	case listen:
		return c.readListen(params, notifications)
	case "tasks/get", "tasks/result", "tasks/update", "tasks/cancel":
		c.Accompanies = true
	case "prompts/get":
		c.name = name
	case readResource:
		c.name = uri
	}

	if alike(c.Method, callTool) || alike(c.Method, listTools) || alike(c.Method, listen) {
		return bad(codeRequest, "the method is another spelling of a method of MCP")
	}
	if c.ID != nil || !strings.HasPrefix(c.Method, "notifications/") {
		c.Tool, c.Arguments = c.Method, params
	}
	return nil
}

// readListen treats a subscription to resources like resources/subscribe, its equivalent in older revisions.
func (c *Call) readListen(params, notifications []byte) *Error {
	if isNull(notifications) {
		return nil
	}
	var resources [1][]byte
	if _, err := pick(notifications, resources[:], "resourceSubscriptions"); err != nil {
		return err
	}
	if !isNull(resources[0]) && len(bytes.Trim(resources[0], "[]"+space)) > 0 {
		c.Tool, c.Arguments = "resources/subscribe", params
	}
	return nil
}

// pick stores the values of an object's wanted keys in values, and returns the number of other keys. It
// rejects keys that some decoder could confuse with each other. No decision depends on inputKey, so any
// spelling of it is accepted.
func pick(object []byte, values [][]byte, wanted ...string) (others int, _ *Error) {
	if object[0] != '{' {
		return 0, bad(codeRequest, "a message and its params must be objects; batches are not supported")
	}

	seen := make([]string, 0, 8)
	for quoted, value := range members(object) {
		key := text(quoted)
		isAlike := func(other string) bool { return alike(key, other) }
		i := slices.IndexFunc(wanted, isAlike)
		switch {
		case len(seen) == maxKeys:
			return 0, bad(codeRequest, "the message has too many keys")
		case !isWord(key) || len(key) != len(quoted)-2:
			return 0, bad(codeRequest, "a key must consist of visible ASCII characters, without escapes")
		case slices.ContainsFunc(seen, isAlike), i >= 0 && key != wanted[i] && wanted[i] != inputKey:
			return 0, bad(codeRequest, "the key "+string(quoted)+" is repeated, or is another spelling of a key")
		case i >= 0:
			values[i] = value
		default:
			others++
		}
		seen = append(seen, key)
	}
	return others, nil
}

// alike reports whether two words are equal when ignoring case, "_" and "-". Decoders in Go, Java and C# can
// be configured to ignore these differences.
func alike(a, b string) bool {
	for i, j := 0, 0; ; i, j = i+1, j+1 {
		for i < len(a) && (a[i] == '_' || a[i] == '-') {
			i++
		}
		for j < len(b) && (b[j] == '_' || b[j] == '-') {
			j++
		}
		if i == len(a) || j == len(b) {
			return i == len(a) && j == len(b)
		}
		if unicode.ToLower(rune(a[i])) != unicode.ToLower(rune(b[j])) {
			return false
		}
	}
}

func isWord(s string) bool {
	return s != "" && len(s) <= maxName &&
		!strings.ContainsFunc(s, func(r rune) bool { return r <= ' ' || r > '~' })
}
