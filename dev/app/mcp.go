package app

import (
	"encoding/json"
	"fmt"
	"net/http"
	"slices"
)

// mcpRevisions lists the Model Context Protocol revisions that the sample server supports, newest first.
var mcpRevisions = []string{"2026-07-28", "2025-11-25", "2025-06-18"}

const mcpTools = `[
	{"name": "whoami", "description": "Returns the signed-in user.", "inputSchema": {"type": "object"}},
	{"name": "get_invoice", "description": "Returns the newest invoice.", "inputSchema": {"type": "object"}}]`

// mcpMessage is a JSON-RPC request or response.
type mcpMessage struct {
	Version string          `json:"jsonrpc"`
	ID      json.RawMessage `json:"id,omitempty"`
	Method  string          `json:"method,omitempty"`
	Params  struct {
		Name     string `json:"name"`
		Revision string `json:"protocolVersion"`
	} `json:"params,omitzero"`
	Result json.RawMessage `json:"result,omitempty"`
	Error  json.RawMessage `json:"error,omitempty"`
}

// NewMCP returns a stateless MCP server with two tools. Like billing, it requires a verified assertion. It
// relies on the mesh to decide who may use which tool.
func NewMCP(c Config) http.Handler {
	verifier := NewVerifier(c.withDefaults("tools"))
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		var m mcpMessage
		switch caller := verifier.Caller(r); {
		case !caller.Verified:
			writeJSON(w, http.StatusForbidden, problem{"Assertion missing or not verified", http.StatusForbidden,
				caller.Reason})
		case r.Method != http.MethodPost:
			w.WriteHeader(http.StatusMethodNotAllowed)
		case json.NewDecoder(http.MaxBytesReader(w, r.Body, 1<<20)).Decode(&m) != nil:
			w.WriteHeader(http.StatusBadRequest)
		case m.ID == nil:
			w.WriteHeader(http.StatusAccepted)
		default:
			answer := mcpMessage{Version: "2.0", ID: m.ID}
			if result, ok := m.run(*caller.Claims); ok {
				answer.Result = []byte("{" + result + "}")
			} else {
				answer.Error = []byte(`{"code": -32601, "message": "there is no such method or tool"}`)
			}
			writeJSON(w, http.StatusOK, answer)
		}
	})
}

// run executes the request and returns the JSON fields of its result. ok is false for an unknown method or
// tool.
func (m *mcpMessage) run(caller Claims) (fields string, ok bool) {
	const (
		capabilities = `"capabilities": {"tools": {}}`
		cache        = `"resultType": "complete", "ttlMs": 0, "cacheScope": "public"`
		content      = `"resultType": "complete", "content": [{"type": "text", "text": %s}]`
	)

	switch {
	case m.Method == "initialize":
		// Skip the newest revision, which has no initialize method.
		revision := mcpRevisions[max(slices.Index(mcpRevisions, m.Params.Revision), 1)]
		return fmt.Sprintf(capabilities+`, "protocolVersion": %q, "serverInfo": {"name": "tools", "version": "1"}`,
			revision), true
	case m.Method == "server/discover":
		return capabilities + ", " + cache + `, "supportedVersions": ` + encode(mcpRevisions), true
	case m.Method == "tools/list":
		return cache + `, "tools": ` + mcpTools, true
	case m.Method == "tools/call" && m.Params.Name == "whoami":
		return fmt.Sprintf(content, encode(newInvoice(caller).User)), true
	case m.Method == "tools/call" && m.Params.Name == "get_invoice":
		return fmt.Sprintf(content, encode(encode(newInvoice(caller).Lines))), true
	}
	return "", m.Method == "ping"
}

func encode[T string | []string | []InvoiceLine](v T) string {
	text, _ := json.Marshal(v) // these types always encode
	return string(text)
}
