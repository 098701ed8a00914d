package mcp

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"net/http"
	"strconv"
	"strings"

	"github.com/iapmesh/iapmesh/node/resource/target"
)

// With the MCP Apps extension, a tool names an HTML page in its _meta, and the client fetches that page with
// resources/read (github.com/modelcontextprotocol/ext-apps, specification/2026-01-26/apps.mdx):
//
//	{"name": "get_weather", "_meta": {"ui": {"resourceUri": "ui://weather/dashboard"}}}

var errNoList = errors.New("the response has no list of tools")

// AppPage returns the URI of the ui:// resource that the call reads. It is empty for all other calls.
func (c *Call) AppPage() string {
	if c.Method != readResource || c.ID == nil {
		return ""
	}

	uri := text(c.uri)
	if !strings.HasPrefix(uri, "ui://") {
		return ""
	}
	return uri
}

// ToolLookup finds the tools that refer to an app page, by sending tools/list requests on behalf of the
// caller who reads the page.
type ToolLookup struct {
	page string
	// meta is the caller's _meta. A server may reveal pages only to clients that declare the extension.
	meta   []byte
	cursor []byte // as JSON; nil for the first page of the list
	id     string // the ID of the latest request
}

// LookUpTools starts a lookup for a call that has an AppPage.
func (c *Call) LookUpTools() *ToolLookup {
	return &ToolLookup{page: c.AppPage(), meta: member(member(bytes.TrimSpace(c.Body), "params"), "_meta")}
}

// Request returns the request for the next part of the list. It uses the credentials and session of read, the
// original request for the page. id must be ASCII and unguessable by the client.
func (l *ToolLookup) Request(ctx context.Context, read *http.Request, id string) *http.Request {
	var params [][]byte
	if l.meta != nil {
		params = append(params, fmt.Appendf(nil, `"_meta":%s`, l.meta))
	}
	if l.cursor != nil {
		params = append(params, fmt.Appendf(nil, `"cursor":%s`, l.cursor))
	}
	l.id = id
	body := fmt.Appendf(nil, `{"jsonrpc":"2.0","id":%q,"method":%q,"params":{%s}}`, id, listTools,
		bytes.Join(params, []byte(",")))

	r := read.Clone(ctx)
	r.Body, r.GetBody = io.NopCloser(bytes.NewReader(body)), nil
	r.ContentLength, r.TransferEncoding = int64(len(body)), nil
	maps.DeleteFunc(r.Header, func(name string, _ []string) bool {
		return name == "Mcp-Name" || name == "Last-Event-Id" || strings.HasPrefix(name, "Mcp-Param-")
	})
	r.Header.Set("Content-Length", strconv.Itoa(len(body)))
	if r.Header["Mcp-Method"] != nil {
		r.Header.Set("Mcp-Method", listTools)
	}
	return r
}

// ReadList parses the response to the latest Request, after Filter has processed it. It returns the tools
// that refer to the page, and whether the list continues.
func (l *ToolLookup) ReadList(h http.Header, body []byte) (tools []string, more bool, _ error) {
	result := l.resultIn(h, body)
	list := member(result, "tools")
	if list == nil || list[0] != '[' {
		return nil, false, errNoList
	}

	for tool, rest := next(list[1:]); tool != nil; tool, rest = next(rest) {
		name := text(member(tool, "name"))
		if pageOf(tool) == l.page && target.IsToolName(name) {
			tools = append(tools, name)
		}
	}

	l.cursor = bytes.Clone(member(result, "nextCursor"))
	return tools, !isNull(l.cursor), nil
}

// resultIn returns the result for the latest request, or nil if the response has none.
func (l *ToolLookup) resultIn(h http.Header, body []byte) []byte {
	if !IsStream(h) {
		return l.resultOf(body)
	}

	for event := range bytes.SplitSeq(body, []byte("\n\n")) { // Filter ends each line with an LF
		var message []byte
		for line := range bytes.Lines(event) {
			if bytes.HasPrefix(line, []byte(dataField)) {
				message = append(message, line[len(dataField):]...)
			}
		}

		result := l.resultOf(message)
		if result != nil {
			return result
		}
	}
	return nil
}

func (l *ToolLookup) resultOf(message []byte) []byte {
	message = bytes.TrimSpace(message)
	if !json.Valid(message) || text(member(message, "id")) != l.id {
		return nil
	}
	return member(message, "result")
}

// pageOf returns the URI of a tool's page. The flat key is deprecated, but clients must still support it.
func pageOf(tool []byte) string {
	meta := member(tool, "_meta")
	uri := member(member(meta, "ui"), "resourceUri")
	if isNull(uri) {
		uri = member(meta, "ui/resourceUri")
	}
	return text(uri)
}

// member returns the value of a key in a JSON object, or nil if the key is missing or value is not an object.
func member(value []byte, name string) []byte {
	if len(value) == 0 || value[0] != '{' {
		return nil
	}

	for key, found := range members(value) {
		if text(key) == name {
			return found
		}
	}
	return nil
}
