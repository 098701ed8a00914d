package mcp

import (
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"mime"
	"net/http"
	"os"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/node/resource/target"
)

// Size limits for a request body, which stays in memory until the call ends.
const (
	MaxBody          = 4 << 20
	MaxAnonymousBody = 64 << 10 // for anonymous callers; the same as the limit for request headers
)

// The error codes of JSON-RPC and MCP.
const (
	codeParse    = -32700
	codeRequest  = -32600
	codeParams   = -32602
	codeMismatch = -32020
)

// Reserve accounts for bytes that a call keeps in memory until it ends. An error aborts the read.
type Reserve func(bytes int) error

// Error is the reason why a request was refused. Its text is meant for the client.
type Error struct {
	Status int // the HTTP status
	Code   int // the JSON-RPC error code
	Text   string
	Cause  error // the error from reading the body, if any
}

func (e *Error) Error() string { return e.Text }
func (e *Error) Unwrap() error { return e.Cause }

func bad(code int, text string) *Error { return refuse(http.StatusBadRequest, code, text) }

func refuse(status, code int, text string) *Error {
	return &Error{Status: status, Code: code, Text: text}
}

// Answer returns a JSON-RPC error response for the call. It includes the mesh's own reason code and the
// request's ID in the audit log.
func (c *Call) Answer(code int, reason, message, requestID string) []byte {
	var a struct {
		Version string          `json:"jsonrpc"`
		ID      json.RawMessage `json:"id,omitempty"`
		Error   struct {
			Code    int    `json:"code"`
			Message string `json:"message"`
			Data    struct {
				RequestID string `json:"request_id"`
				Code      string `json:"code"`
			} `json:"data"`
		} `json:"error"`
	}
	a.Version, a.ID, a.Error.Code, a.Error.Data.RequestID = "2.0", c.ID, code, requestID
	a.Error.Data.Code = reason
	a.Error.Message = message + " (request " + requestID + ")" // most clients show only the message
	body, _ := json.Marshal(a)                                 // the id is valid JSON
	return body
}

// Read parses a request whose body has at most limit bytes. On error, the returned Call contains whatever
// could be parsed.
func Read(r *http.Request, limit int, reserve Reserve) (Call, *Error) {
	if err := checkHead(r); err != nil {
		return Call{}, err
	}

	var c Call
	if r.Method == http.MethodPost {
		body, err := readBody(r, limit, reserve)
		if err != nil {
			return c, err
		}
		if c, err = Parse(body); err != nil {
			return c, err
		}
	}

	// A server may also send the result of tools/list in a resumed stream or, within a session, in response to
	// another request with the same ID.
	c.Session, c.revision = r.Header.Get(SessionHeader), r.Header.Get("Mcp-Protocol-Version")
	c.lists = c.Method == listTools || r.Method == http.MethodGet || c.Session != "" ||
		r.Header["Last-Event-Id"] != nil || c.Method == "initialize" || c.Method == "server/discover"

	if sent := r.Header["Mcp-Method"]; sent != nil && sent[0] != c.Method {
		return c, bad(codeMismatch, "the header Mcp-Method does not match the body")
	}
	if sent := r.Header["Mcp-Name"]; sent != nil && c.name != nil && decodeName(sent[0]) != text(c.name) {
		return c, bad(codeMismatch, "the header Mcp-Name does not match the body")
	}
	return c, nil
}

// IsPlainHTTP reports whether a request is a GET or DELETE that has no meaning in MCP. In Streamable HTTP, a
// GET must accept an event stream and a DELETE must name the session to end.
func IsPlainHTTP(r *http.Request) bool {
	switch r.Method {
	case http.MethodGet:
		return !strings.Contains(strings.ToLower(strings.Join(r.Header["Accept"], ",")), "text/event-stream")
	case http.MethodDelete:
		return r.Header.Get(SessionHeader) == ""
	}
	return false
}

// checkHead refuses a request that is not MCP, or whose body the server could decode differently than the
// proxy.
func checkHead(r *http.Request) *Error {
	var buf [128]byte
	for name, lines := range r.Header {
		switch folded := identity.FoldHeader(&buf, name); string(folded) {
		case "upgrade":
			if strings.EqualFold(lines[0], "websocket") { // the proxy strips other upgrade offers
				return bad(codeRequest, "MCP does not use WebSockets")
			}
		case "content-encoding":
			return refuse(http.StatusUnsupportedMediaType, codeRequest, "the body must not be compressed")
		case "content-type", "last-event-id", "mcp-method", "mcp-name", "mcp-session-id":
			if len(lines) > 1 || !strings.EqualFold(name, string(folded)) { // CGI reads Mcp_Name as Mcp-Name
				return bad(codeMismatch, "the header "+string(folded)+" is repeated, or has another spelling")
			}
		}
	}

	switch {
	case !target.IsMCPMethod(r.Method):
		return refuse(http.StatusMethodNotAllowed, codeRequest, "MCP uses only "+target.MCPMethods)
	case r.Method == http.MethodPost && !isJSON(r.Header.Get("Content-Type")):
		return refuse(http.StatusUnsupportedMediaType, codeRequest,
			"the Content-Type must be application/json, in UTF-8")
	case r.Method != http.MethodPost && r.ContentLength != 0:
		return bad(codeRequest, "only POST may have a body")
	}
	return nil
}

// isJSON reports whether contentType is JSON in UTF-8. Other charsets are unsafe: in UTF-7, which Express
// decodes, letters can encode a quote.
func isJSON(contentType string) bool {
	if contentType == "application/json" {
		return true
	}
	kind, params, err := mime.ParseMediaType(contentType)
	return err == nil && kind == "application/json" && strings.Count(contentType, "=") == len(params) &&
		(len(params) == 0 || len(params) == 1 && strings.EqualFold(params["charset"], "utf-8"))
}

func readBody(r *http.Request, limit int, reserve Reserve) ([]byte, *Error) {
	body, err := readAll(r.Body, r.ContentLength, limit, reserve)
	switch {
	case errors.Is(err, errTooLong):
		return nil, refuse(http.StatusRequestEntityTooLarge, codeRequest,
			fmt.Sprintf("the body is longer than %d KiB", limit>>10))
	case errors.Is(err, os.ErrDeadlineExceeded):
		return nil, refuse(http.StatusRequestTimeout, codeRequest, "the body did not arrive in time")
	case err != nil:
		incomplete := bad(codeParse, "the body is incomplete")
		incomplete.Cause = err
		return nil, incomplete
	}
	return body, nil
}

var errTooLong = errors.New("a message is too long")

// readAll reads a body of the given length, or -1 if unknown. It allocates memory only as bytes arrive,
// because announcing a large length costs the sender nothing.
func readAll(r io.Reader, length int64, limit int, reserve Reserve) ([]byte, error) {
	if length > int64(limit) {
		return nil, errTooLong
	}

	size := min(length+1, 16<<10)
	if length < 0 {
		size = 512
	}

	b := make([]byte, 0, size)
	for {
		n, err := r.Read(b[len(b):min(cap(b), limit+1)])
		if err := reserve(n); err != nil {
			return nil, err
		}
		switch b = b[:len(b)+n]; {
		case len(b) > limit:
			return nil, errTooLong
		case errors.Is(err, io.EOF):
			return b, nil
		case err != nil:
			return nil, fmt.Errorf("read a message: %w", err)
		case len(b) == cap(b):
			b = slices.Grow(b, min(len(b), limit+1-len(b)))
		}
	}
}

// decodeName decodes a header value of the form =?base64?…?=. It returns "" if the base64 is invalid.
func decodeName(header string) string {
	rest, hasPrefix := strings.CutPrefix(header, "=?base64?")
	encoded, hasSuffix := strings.CutSuffix(rest, "?=")
	if !hasPrefix || !hasSuffix {
		return header
	}
	name, err := base64.StdEncoding.Strict().DecodeString(encoded)
	if err != nil {
		return ""
	}
	return string(name)
}
