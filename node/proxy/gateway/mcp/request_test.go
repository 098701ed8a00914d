package mcp_test

import (
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/node/proxy/gateway/mcp"
)

// request builds a request with headers given as "Name: value". Content-Type defaults to application/json.
func request(method, body string, headers ...string) *http.Request {
	r := httptest.NewRequest(method, "/mcp", strings.NewReader(body))
	for _, line := range headers {
		name, value, _ := strings.Cut(line, ": ")
		r.Header.Add(name, value)
	}
	if r.Header["Content-Type"] == nil {
		r.Header.Set("Content-Type", "application/json")
	}
	return r
}

func TestReadRejectsMismatchedOrUnsupportedHeaders(t *testing.T) {
	t.Parallel()
	call := message("tools/call", `{"name":"größe"}`)
	post := func(headers ...string) *http.Request { return request("POST", call, headers...) }
	for want, requests := range map[mcp.Error][]*http.Request{
		{}: {
			post(), request("GET", ""), request("DELETE", ""), post("Content-Type: Application/JSON; charset=UTF-8"),
			post("Mcp-Method: tools/call", "Mcp-Name: =?base64?Z3LDtsOfZQ==?="), post("Upgrade: h2c"),
			request("POST", message("resources/read", `{"uri":"a:b"}`), "Mcp-Name: a:b"),
			request("POST", message("tasks/get", `{"taskId":"1"}`), "Mcp-Name: 1"),
		},
		{Status: 400, Code: -32020}: {
			post("Mcp-Method: ping"), post("Mcp-Name: drop"), post("Mcp-Name: =?base64?ZHJvcA==?="),
			post("Mcp-Name: =?base64?Z3LDtsOfZQ?="), post("Mcp-Method: tools/call", "Mcp-Method: ping"),
			post("Mcp_Name: drop"), post("Mcp_Session_Id: 1"), request("GET", "", "Mcp-Method: tools/call"),
			request("POST", message("prompts/get", `{"name":"a"}`), "Mcp-Name: b"),
			post("Content-Type: application/json", "Content-Type: application/json; charset=utf-7"),
		},
		{Status: 400, Code: -32600}: {request("GET", call), request("GET", "", "Upgrade: websocket")},
		{Status: 400, Code: -32700}: {request("POST", "")},
		{Status: 405, Code: -32600}: {request("PUT", call), request("HEAD", "")},
		{Status: 415, Code: -32600}: {
			post("Content-Encoding: gzip"), post("Content-Type: application/x-www-form-urlencoded"),
			post("Content-Type: application/json; charset=utf-7"),
			post("Content-Type: application/json; charset=utf-7; charset*=utf-8''utf-8"),
		},
	} {
		for _, r := range requests {
			var got mcp.Error
			if _, err := mcp.Read(r, mcp.MaxBody, unlimited); err != nil {
				got = mcp.Error{Status: err.Status, Code: err.Code}
			}
			if got != want {
				t.Errorf("Read of %s with headers %v: error = %+v, want %+v", r.Method, r.Header, got, want)
			}
		}
	}
}

// endless is an infinite stream of spaces that counts the bytes read.
type endless struct{ n int }

func (e *endless) Read(p []byte) (int, error) {
	for i := range p {
		p[i] = ' '
	}
	e.n += len(p)
	return len(p), nil
}

func TestReadRejectsBodyOverSizeLimit(t *testing.T) {
	t.Parallel()
	const limit = 100 << 10
	for length, want := range map[int64]int{limit + 1: 0, -1: limit + 1} {
		r, body := request("POST", ""), &endless{}
		r.Body, r.ContentLength = io.NopCloser(body), length
		if _, err := mcp.Read(r, limit, unlimited); err == nil || err.Status != 413 || body.n != want {
			t.Errorf("Content-Length %d: got error %v after reading %d bytes, want 413 after %d", length, err, body.n, want)
		}
	}

	call := message("ping", "{}")
	if c, err := mcp.Read(request("POST", call+strings.Repeat(" ", limit-len(call))), limit, unlimited); len(c.Body) != limit {
		t.Errorf("body exactly at the limit: read %d bytes (error %v), want the whole body", len(c.Body), err)
	}
}

func unlimited(int) error { return nil }
