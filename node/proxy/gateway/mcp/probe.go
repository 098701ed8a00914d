package mcp

import (
	"context"
	"net/http"
	"net/url"
	"strings"

	"github.com/iapmesh/iapmesh/node/proxy/gateway/probe"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/resource/target"
)

// These are the messages that a client sends first: initialize before MCP revision 2026-07-28, and
// server/discover in that revision.
const (
	probeClient = `{"name":"iapmesh login check","version":"1"}`
	initialize  = `{"jsonrpc":"2.0","id":1,"method":"initialize","params":{"protocolVersion":"2025-11-25",` +
		`"capabilities":{},"clientInfo":` + probeClient + `}}`
	discover = `{"jsonrpc":"2.0","id":1,"method":"server/discover","params":{"_meta":{` +
		`"io.modelcontextprotocol/protocolVersion":"2026-07-28","io.modelcontextprotocol/clientCapabilities":{},` +
		`"io.modelcontextprotocol/clientInfo":` + probeClient + `}}}`
)

// Endpoints lists the paths at which a route's server may accept calls, most likely first.
func Endpoints(r *resource.Route) []string {
	outside, inside := target.Prefixes(r)
	if r.MCP != nil && r.MCP.AtRoot {
		return []string{inside + "/"}
	}
	if outside == "" { // the route does not specify the path
		return []string{inside + "/mcp", inside + "/", inside + "/mcp/"}
	}
	if inside == "" {
		return []string{"/", "/mcp", "/mcp/"}
	}
	return []string{inside, inside + "/", inside + "/mcp", inside + "/mcp/"}
}

// Probe is a probe.Func. It sends a client's first message, and ends any session that the message starts.
func Probe(ctx context.Context, t *probe.Trial) (result error) {
	for _, path := range Endpoints(t.Route) {
		res, err := greet(ctx, t, path)
		if err != nil {
			return err
		}

		kind := res.Header.Get("Content-Type")
		if res.Status == http.StatusOK && (strings.HasPrefix(kind, "application/json") ||
			strings.HasPrefix(kind, "text/event-stream")) {
			return nil
		}

		if result == nil || !isElsewhere(res.Status) {
			result = res.Err("the first message of a client at " + path)
		}
		if !isElsewhere(res.Status) {
			break
		}
	}
	return result
}

// isElsewhere reports whether a status indicates that the path is not the MCP endpoint.
func isElsewhere(status int) bool {
	return status == http.StatusNotFound || status == http.StatusMethodNotAllowed || status/100 == 3
}

func greet(ctx context.Context, t *probe.Trial, path string) (*probe.Response, error) {
	send := func(method, body string, h http.Header) (*probe.Response, error) {
		r, _ := http.NewRequestWithContext(ctx, method, "/", strings.NewReader(body)) // the path is valid
		r.URL, r.Header = &url.URL{Path: path}, h
		h.Set("Content-Type", "application/json")
		h.Set("Accept", "application/json, text/event-stream")
		return t.Send(r, 0)
	}

	res, err := send(http.MethodPost, initialize, http.Header{})
	switch {
	case err != nil:
		return nil, err
	case res.Status == http.StatusBadRequest:
		return send(http.MethodPost, discover,
			http.Header{"Mcp-Protocol-Version": {"2026-07-28"}, "Mcp-Method": {"server/discover"}})
	case res.Status == http.StatusOK && res.Header.Get(SessionHeader) != "":
		// Ignore errors, because servers are not required to let clients end a session.
		_, _ = send(http.MethodDelete, "", http.Header{SessionHeader: res.Header[SessionHeader]})
	}
	return res, nil
}
