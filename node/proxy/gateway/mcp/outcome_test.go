package mcp_test

import (
	"io"
	"net/http"
	"strings"
	"testing"
	"testing/iotest"

	"github.com/iapmesh/iapmesh/node/proxy/gateway/mcp"
)

// watchedFailure returns the failure that Watch finds in the response to a call. It also checks that the
// response passes through unchanged.
func watchedFailure(t *testing.T, contentType, body string) string {
	c, _ := mcp.Parse([]byte(message("tools/call", `{"name":"search"}`)))
	res := &http.Response{StatusCode: http.StatusOK, Header: http.Header{"Content-Type": {contentType}},
		Body: io.NopCloser(iotest.OneByteReader(strings.NewReader(body)))}
	o := c.Watch(res)
	if got, err := io.ReadAll(res.Body); string(got) != body || err != nil {
		t.Errorf("Watch changed the body %q to %q (error %v), want it unchanged", body, got, err)
	}
	return o.Failure()
}

func TestWatchDetectsToolAndJSONRPCErrors(t *testing.T) {
	t.Parallel()
	const tool, rpc = "the tool has reported an error", "the MCP server has answered with a JSON-RPC error"
	for body, want := range map[string]string{
		`{"result":{"content":[{"text":"a\"}\\"}],"isError" : true},"id":7}`: tool,
		`{"id":7,"error":{"code":1}}`:                                        rpc,
		`{"result":{"isError":false,"x":true},"error":null}`:                 "",
		`{"result":{"error":{},"data":{"isError":true},"isErrors":true}}`:    "",
		`{"result":{"text":"\"isError\":true"}}`:                             "",
		`{"method":"notifications/x","params":{"isError":true}}`:             "",
	} {
		events := ": {\"\r\nid: [\ndata: {\"method\":\"x\"}\n\ndata:" + strings.Replace(body, "{", "{\ndata: ", 1) + "\n\n"
		if a, b := watchedFailure(t, "application/json", body), watchedFailure(t, stream, events); a != want || b != want {
			t.Errorf("failure for %s = %q as JSON and %q as an event stream, want %q", body, a, b, want)
		}
	}
}

func FuzzOutcome(f *testing.F) {
	f.Add(`data: {"result":{"isError":true}}`)
	f.Fuzz(func(t *testing.T, body string) {
		if watchedFailure(t, stream, body)+watchedFailure(t, "application/json", body) != "" && !strings.Contains(body, "{") &&
			!strings.Contains(body, "[") {
			t.Errorf("Watch reports a failure for %q, which contains no JSON object or array", body)
		}
	})
}

func TestObjectNamesPromptOrResourceWithoutSecrets(t *testing.T) {
	t.Parallel()
	for body, want := range map[string]string{
		message("prompts/get", `{"name":"review"}`):                            "prompt review",
		message("resources/read", `{"uri":"file:///a@b"}`):                     "resource file:///a@b",
		message("resources/subscribe", `{"uri":"pg://a:secret@db/t?key=x#y"}`): "resource pg://db/t",
		message("resources/read", `{"uri":"DATA:,secret"}`):                    "resource data:",
		message("prompts/get", `{"name":"a`+strings.Repeat("ä", 200)+`"}`):     "prompt a" + strings.Repeat("ä", 127),
		message("tools/call", `{"name":"search","uri":"a"}`):                   " ",
	} {
		c, _ := mcp.Parse([]byte(body))
		if key, name := c.Object(); key+" "+name != want {
			t.Errorf("Object of %s = %s %s, want %s", body, key, name, want)
		}
	}
}

func TestStreamIsResumableOnlyWithEventIDAndOlderProtocol(t *testing.T) {
	t.Parallel()
	for _, tc := range []struct {
		revision, events string
		want             bool
	}{
		{"2025-11-25", "id: 1\ndata: \n\n", true},
		{"", "id:1\r\n\r\ndata: {}\r\n\r\n", true},
		{"2026-07-28", "id: 1\ndata: \n\n", false},
		{"2025-11-25", "data: {\"id\":1}\n\n: id: 1\n\n", false},
		{"2025-11-25", "id: 1\r\ndata: {", false},
		{"2025-11-25", "id: 1\n\nid: \n\n", false},
	} {
		r := request("POST", message("tools/call", `{"name":"search"}`), "Mcp-Protocol-Version: "+tc.revision)
		c, _ := mcp.Read(r, mcp.MaxBody, unlimited)
		res := &http.Response{StatusCode: http.StatusOK, Header: http.Header{"Content-Type": {stream}},
			Body: io.NopCloser(strings.NewReader(tc.events))}

		o := c.Watch(res)
		_, _ = io.ReadAll(res.Body)
		if o.Resumable() != tc.want {
			t.Errorf("protocol revision %q, events %q: Resumable = %t, want %t", tc.revision, tc.events, !tc.want, tc.want)
		}
	}
}
