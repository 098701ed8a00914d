package upstream

import (
	"bytes"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"testing"
)

// appendHead must produce the same request line and headers as Request.Write.
func FuzzAppendHead(f *testing.F) {
	const host, agent = "app.example.com", "curl/8"
	f.Add("GET", host, "/a%2Fb", "q=1", agent, "Accept", " */* ")
	f.Add("HEAD", "", "/", "", "", "X-Empty", "")
	f.Add("GET", host, "/", "", agent, "Content-Length", "5")
	f.Add("GET", host, "/", "", agent, "X-Name", "ana\r\nX-Admin: 1")
	f.Add("GET", host, "/", "", agent, "X-Name", "ana\rX-Admin: 1")
	f.Add("GET", host, "/", "", agent, "X-Admin: 1\r\nX-Name", "ana")
	f.Add("GET", host, "/ HTTP/1.1\r\nX-Admin: 1", "", agent, "A", "b")
	f.Add("GET", "app\r\nX-Admin: 1", "/", "", agent, "A", "b")
	f.Add("GET", "[fe80::1%eth0]:80", "/", "", agent, "A", "b")
	f.Add("GET", "bücher.example", "/", "", agent, "A", "b")
	f.Add("POST", host, "/", "", agent, "A", "b")

	f.Fuzz(func(t *testing.T, method, host, path, query, agent, name, value string) {
		r := &http.Request{
			Method: method, Host: host, URL: &url.URL{Scheme: "http", Host: "10.0.0.1:80", Opaque: path, RawQuery: query},
			Header: http.Header{"User-Agent": {agent}},
		}
		r.Header[name] = []string{value, "second"}

		head := appendHead(nil, r)
		if head == nil {
			return
		}

		var want bytes.Buffer
		if err := r.Write(&want); err != nil {
			t.Fatalf("appendHead wrote %q for a request that Request.Write refuses: %v", head, err)
		}
		if got, want := sortedHeadLines(string(head)), sortedHeadLines(want.String()); !slices.Equal(got, want) {
			t.Errorf("appendHead = %q, want the lines from Request.Write: %q", got, want)
		}
	})
}

// sortedHeadLines returns the lines of a request head with the headers sorted by name. Lines of the same
// header keep their order.
func sortedHeadLines(head string) []string {
	lines := strings.Split(head, "\r\n")
	slices.SortStableFunc(lines[1:len(lines)-2], func(a, b string) int {
		a, _, _ = strings.Cut(a, ":")
		b, _, _ = strings.Cut(b, ":")
		return strings.Compare(a, b)
	})
	return lines
}

func TestAppendHeadSerializesRequestLineAndHeaders(t *testing.T) {
	t.Parallel()
	r := &http.Request{Method: http.MethodGet, URL: &url.URL{Host: "app:80", Opaque: "/a%2Fb", RawQuery: "q=1"},
		Header: http.Header{"User-Agent": nil, "Accept": {"*/*"}}}
	if got, want := string(appendHead(nil, r)), "GET /a%2Fb?q=1 HTTP/1.1\r\nHost: app:80\r\nAccept: */*\r\n\r\n"; got != want {
		t.Errorf("appendHead = %q, want %q", got, want)
	}
}
