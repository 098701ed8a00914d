package mcp_test

import (
	"encoding/json"
	"io"
	"net/http"
	"strings"
	"testing"
	"testing/iotest"

	"github.com/iapmesh/iapmesh/node/proxy/gateway/mcp"
)

const (
	fullList = `{"id":7,"result":{"tools":[{"name":"drop"},{"name":"search","x":{"name":"drop"}},{"name":"dr\u006fp"},` +
		`{"name":"search","Name":"drop"},{},7],"cacheScope":"public","nextCursor":"2"}}`
	shortList = `{"id":7,"result":{"tools":[{"name":"search","x":{"name":"drop"}}],"cacheScope":"private",` +
		`"nextCursor":"2"}}`
	stream = "text/event-stream; charset=utf-8"
)

// filtered runs a response to the request r through Filter, which hides the tool "drop", and returns what
// the client receives.
func filtered(r *http.Request, contentType string, body io.Reader, headers ...string) (string, error) {
	c, refusal := mcp.Read(r, mcp.MaxBody, unlimited)
	if refusal != nil {
		return "", refusal
	}
	res := &http.Response{StatusCode: http.StatusOK, ContentLength: -1, Body: io.NopCloser(body),
		Header: request("GET", "", append(headers, "Content-Type: "+contentType)...).Header}
	if err := c.Filter(res, func(tool string) bool { return tool != "drop" }, unlimited); err != nil {
		return "", err
	}
	got, err := io.ReadAll(res.Body)
	return string(got), err
}

func list() *http.Request { return request("POST", message("tools/list", "{}")) }

func TestFilterAppliesToListsResumptionsAndSessions(t *testing.T) {
	t.Parallel()
	ping := message("ping", "{}")
	for r, want := range map[*http.Request]string{
		list():                                 shortList,
		request("GET", "", "Last-Event-Id: 1"): shortList,
		request("POST", ping, "Last-Event-Id: 1"):  shortList,
		request("POST", ping, "Mcp-Session-Id: 1"): shortList,
		request("POST", ping):                      fullList,
	} {
		if got, err := filtered(r, "application/json", strings.NewReader(fullList)); got != want || err != nil {
			t.Errorf("%s with headers %v: response = %s, %v; want %s", r.Method, r.Header, got, err, want)
		}
	}
}

func TestFilterRemovesDeniedToolsFromServerSentEvents(t *testing.T) {
	t.Parallel()
	first, second, _ := strings.Cut(fullList, ",")
	other := "data: {\"result\":{\"content\":{\"tools\":\ndata: [{\"name\":\"drop\"}]}}}\n\n"
	for in, want := range map[string]string{
		"event: message\nid: 1\ndata: " + fullList + "\n\n":        "event: message\nid: 1\ndata: " + shortList + "\n\n",
		"\uFEFFdata:" + first + ",\r\ndata:" + second + "\r\n\r\n": "data: " + shortList + "\n\n",
		": a\rdata: " + fullList + "\rid: 2\r\r:\n":                ": a\nid: 2\ndata: " + shortList + "\n\n:\n",
		"data: " + fullList:                   "data: " + shortList + "\n",
		" data: " + fullList + "\n\n":         "\n",
		"id: 1\nretry: 5\ndata: \n\n" + other: "id: 1\nretry: 5\ndata: \n\n" + other,
	} {
		for _, body := range []io.Reader{strings.NewReader(in), iotest.OneByteReader(strings.NewReader(in))} {
			if got, err := filtered(list(), stream, body); got != want || err != nil {
				t.Errorf("filtering %q = %q, %v; want %q", in, got, err, want)
			}
		}
	}
}

func TestFilterForwardsEventWithoutWaitingForNext(t *testing.T) {
	t.Parallel()
	for _, sent := range []string{": a\n", "data: a\r\r", "data: a\r\n\r\n"} {
		c, _ := mcp.Read(list(), mcp.MaxBody, unlimited)
		more := &endless{}
		res := &http.Response{StatusCode: http.StatusOK, ContentLength: -1, Header: http.Header{"Content-Type": {stream}},
			Body: io.NopCloser(io.MultiReader(strings.NewReader(sent), more))}
		_ = c.Filter(res, nil, unlimited)
		if n, err := res.Body.Read(make([]byte, 100)); n == 0 || err != nil || more.n > 0 {
			t.Errorf("event %q: Read returned %d bytes after reading %d further bytes (error %v), want data without reading ahead",
				sent, n, more.n, err)
		}
	}
}

func TestFilterFailsClosed(t *testing.T) {
	t.Parallel()
	wantRejected := func(what, contentType string, body io.Reader, headers ...string) {
		if got, err := filtered(list(), contentType, body, headers...); err == nil || got != "" {
			t.Errorf("filtering %.60s as %s = %.60q, %v; want an error and no output", what, contentType, got, err)
		}
	}

	for _, body := range []string{"[" + fullList + "]", fullList + fullList, fullList[:len(fullList)-1]} {
		wantRejected(body, "application/json", strings.NewReader(body))
		wantRejected(body, "text/plain", strings.NewReader("data: "+body+"\n\n"))
		wantRejected(body, stream, strings.NewReader("data: "+body+"\n\n"))
	}

	wantRejected("compressed", "application/json", strings.NewReader("\x1f\x8b"), "Content-Encoding: gzip")
	wantRejected("endless", "application/json", &endless{})
	wantRejected("endless", stream, &endless{})
	wantRejected("many lines", stream, strings.NewReader(strings.Repeat("data:"+strings.Repeat(" ", 1<<16)+"\n", 257)))
	wantRejected("cut", stream, io.MultiReader(strings.NewReader("data: "+fullList), iotest.ErrReader(io.ErrClosedPipe)))
}

func FuzzFilter(f *testing.F) {
	f.Add(fullList)
	f.Add(`{"Result":{"TOOLS":[{"NAME":"drop"}],"tools":{}},"result":1}`)
	f.Add("{\"result\":\rdata:{\"tools\":[{\"name\":\"drop\"}]}}\n\ndata:{}")
	f.Fuzz(func(t *testing.T, body string) {
		got, err := filtered(list(), "application/json", strings.NewReader(body))
		if err == nil && json.Valid([]byte(body)) && !json.Valid([]byte(got)) {
			t.Fatalf("filtering %q = %q, want valid JSON to stay valid", body, got)
		}

		events, _ := filtered(list(), stream, strings.NewReader("data:"+body+"\n\n"))
		for _, message := range append(strings.Split(strings.ReplaceAll(events, "data: ", ""), "\n\n"), got) {
			var m struct {
				Result struct{ Tools []struct{ Name string } }
			}
			_ = json.Unmarshal([]byte(message), &m)
			for _, tool := range m.Result.Tools {
				if tool.Name == "drop" {
					t.Fatalf("filtering %q = %q, want the tool drop removed", body, message)
				}
			}
		}
	})
}
