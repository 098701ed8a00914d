package upstream_test

import (
	"bufio"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/iapmesh/iapmesh/node/proxy/upstream"
)

// startRawServer starts an application that responds to the first request on each connection with the bytes
// in first, and to later requests with a normal response. It returns its URL and a count of connections.
func (w wire) startRawServer(t *testing.T, first string, thenClose bool) (url string, connections *atomic.Int32) {
	t.Helper()
	return w.accept(t, func(raw net.Conn) {
		c := w.secure(raw)
		defer c.Close()
		in := bufio.NewReader(c)
		for answer := first; ; answer = "HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\nusual" {
			r, err := http.ReadRequest(in)
			if err != nil {
				return
			}
			_, _ = io.Copy(io.Discard, r.Body)
			if _, err := io.WriteString(c, answer); err != nil || thenClose {
				return
			}
		}
	})
}

// outcome is a response as a client sees it.
type outcome struct {
	Status  int
	Body    string
	Header  http.Header
	Trailer http.Header
	Failed  bool // there was no response, or its body was incomplete
}

func readOutcome(res *http.Response, err error) outcome {
	if err != nil {
		return outcome{Failed: true}
	}
	defer res.Body.Close()
	body, err := io.ReadAll(res.Body)
	return outcome{res.StatusCode, string(body), res.Header, res.Trailer, err != nil}
}

// The pool must parse or reject each response as http.Transport does. Surplus bytes must never become the
// response to the next request, which may be another user's.
func TestResponsesAreParsedAsStrictlyAsByNetHTTP(t *testing.T) {
	overEachWire(t, testResponsesAreParsedAsStrictlyAsByNetHTTP)
}

func testResponsesAreParsedAsStrictlyAsByNetHTTP(t *testing.T, w wire) {
	const ok = "HTTP/1.1 200 OK\r\n"
	evil := ok + "Content-Length: 4\r\n\r\nevil"

	for name, tc := range map[string]struct {
		answer string
		closes bool
		method string
	}{
		"with a length":                 {answer: ok + "Content-Length: 3\r\n\r\nabc"},
		"chunked, with a trailer":       {answer: ok + "Transfer-Encoding: chunked\r\nTrailer: X-Sum\r\n\r\n3\r\nabc\r\n0\r\nX-Sum: 1\r\n\r\n"},
		"until the end":                 {answer: ok + "\r\nabc", closes: true},
		"HTTP/1.0":                      {answer: "HTTP/1.0 200 OK\r\nContent-Length: 3\r\n\r\nabc"},
		"no content":                    {answer: "HTTP/1.1 204 No Content\r\n\r\n"},
		"not modified":                  {answer: "HTTP/1.1 304 Not Modified\r\nContent-Length: 7\r\n\r\n"},
		"to HEAD":                       {answer: ok + "Content-Length: 7\r\n\r\n", method: http.MethodHead},
		"an interim answer first":       {answer: "HTTP/1.1 103 Early Hints\r\nLink: </a>\r\n\r\n" + ok + "Content-Length: 3\r\n\r\nabc"},
		"it closes":                     {answer: ok + "Connection: close\r\nContent-Length: 3\r\n\r\nabc", closes: true},
		"it closes without saying so":   {answer: ok + "Content-Length: 3\r\n\r\nabc", closes: true},
		"two lengths":                   {answer: ok + "Content-Length: 3\r\nContent-Length: 4\r\n\r\nabcd"},
		"a length that is no number":    {answer: ok + "Content-Length: +3\r\n\r\nabc"},
		"a length and chunks":           {answer: ok + "Content-Length: 3\r\nTransfer-Encoding: chunked\r\n\r\n3\r\nabc\r\n0\r\n\r\n"},
		"an unknown transfer encoding":  {answer: ok + "Transfer-Encoding: gzip, chunked\r\n\r\n0\r\n\r\n"},
		"a chunk without a size":        {answer: ok + "Transfer-Encoding: chunked\r\n\r\nx\r\n"},
		"a chunk that is too long":      {answer: ok + "Transfer-Encoding: chunked\r\n\r\n3\r\nabcd\r\n0\r\n\r\n"},
		"it ends too early":             {answer: ok + "Content-Length: 9\r\n\r\nabc", closes: true},
		"chunks end too early":          {answer: ok + "Transfer-Encoding: chunked\r\n\r\n3\r\nabc\r\n", closes: true},
		"another answer behind it":      {answer: ok + "Content-Length: 3\r\n\r\nabc" + evil},
		"another one behind no content": {answer: "HTTP/1.1 204 No Content\r\n\r\n" + evil},
		"another one behind HEAD's":     {answer: ok + "Content-Length: 29\r\n\r\n" + evil, method: http.MethodHead},
		"a header without a name":       {answer: ok + ": x\r\nContent-Length: 0\r\n\r\n"},
		"a space before the colon":      {answer: ok + "Content-Length : 3\r\n\r\nabc", closes: true},
		"a header without an end":       {answer: ok + strings.Repeat("X-Long: "+strings.Repeat("x", 1000)+"\r\n", 300), closes: true},
		"a status below 100":            {answer: "HTTP/1.1 099 Odd\r\nContent-Length: 0\r\n\r\n"},
		"another protocol":              {answer: "SSH-2.0-OpenSSH_9.2\r\n\r\n", closes: true},
		"nothing":                       {closes: true},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			if tc.method == "" {
				tc.method = http.MethodPost // a POST is never retried
			}

			url, _ := w.startRawServer(t, tc.answer, tc.closes)
			g := w.group(t, url)
			theirs := &http.Transport{MaxResponseHeaderBytes: 256 << 10, DisableCompression: true, TLSClientConfig: w.client}
			defer theirs.CloseIdleConnections()

			var got, want [2]outcome
			for i := range got {
				r, err := http.NewRequestWithContext(t.Context(), tc.method, url, nil)
				if err != nil {
					t.Fatal(err)
				}
				want[i] = readOutcome(theirs.RoundTrip(r.Clone(t.Context())))
				res, u, err := g.Do(r, g.Pick())
				got[i] = readOutcome(res, err)
				if err == nil {
					u.Done()
				}
			}

			if diff := cmp.Diff(want[0], got[0]); diff != "" {
				t.Errorf("first response differs (-http.Transport +ours):\n%s", diff)
			}
			// The second request may be another user's. It may use the same connection or a new one.
			if strings.Contains(got[1].Body, "evil") {
				t.Errorf("second response = %+v, want none of the first response's surplus bytes", got[1])
			}
		})
	}
}

func TestConnectionsAreReused(t *testing.T) { overEachWire(t, testConnectionsAreReused) }

func testConnectionsAreReused(t *testing.T, w wire) {
	const answer = "HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\nfirst"
	for name, tc := range map[string]struct {
		closes bool
		read   int // how many bytes of each response the client reads
		want   int32
	}{
		"each answer is read": {read: 5, want: 1}, "answers are not read": {read: 1, want: 10},
		"the application closes them": {closes: true, read: 5, want: 10},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			url, connections := w.startRawServer(t, answer, tc.closes)
			g := w.group(t, url)

			for i := range 10 {
				r, err := http.NewRequestWithContext(t.Context(), http.MethodPost, url, strings.NewReader(fmt.Sprint(i)))
				if tc.closes { // the connection may close at any moment, even with the next request in flight, so use a GET
					r, err = http.NewRequestWithContext(t.Context(), http.MethodGet, url, nil)
				}
				if err != nil {
					t.Fatal(err)
				}

				res, u, err := g.Do(r, g.Pick())
				if err != nil {
					t.Fatalf("request %d: %v", i, err)
				}
				if _, err := io.ReadFull(res.Body, make([]byte, tc.read)); err != nil {
					t.Fatal(err)
				}
				if _, err := res.Body.Read(make([]byte, tc.read-1)); err != io.EOF && tc.read == 5 {
					t.Fatal(err)
				}
				res.Body.Close()
				u.Done()
			}

			if got := connections.Load(); got != tc.want {
				t.Errorf("connections = %d, want %d", got, tc.want)
			}
		})
	}
}

func TestSlowResponseTimesOut(t *testing.T) { overEachWire(t, testSlowResponseTimesOut) }

func testSlowResponseTimesOut(t *testing.T, w wire) {
	url, _ := w.startRawServer(t, "", false)
	m := w.member(url)
	m.Answer = 10 * time.Millisecond
	g := newPool(t).Group("", []upstream.Member{m})
	var timeout net.Error
	if _, _, err := send(t, g, http.MethodGet, ""); !errors.As(err, &timeout) || !timeout.Timeout() {
		t.Errorf("request: got error %v, want a timeout", err)
	}
}

// slowBody is a request body that calls meanwhile before each read, to simulate a slow client.
type slowBody struct {
	io.Reader
	meanwhile func()
}

func (b *slowBody) Read(p []byte) (int, error) {
	b.meanwhile()
	return b.Reader.Read(p)
}

// A request with a body is not retried, so sending it on the closed connection would show the user an
// error.
func TestConnectionClosedDuringBodyReadIsNotUsed(t *testing.T) {
	overEachWire(t, testConnectionClosedDuringBodyReadIsNotUsed)
}

func testConnectionClosedDuringBodyReadIsNotUsed(t *testing.T, w wire) {
	s := w.start(func(w http.ResponseWriter, r *http.Request) {
		_, _ = io.Copy(w, r.Body)
	})
	defer s.Close()

	g := w.group(t, s.URL)
	if _, _, err := send(t, g, http.MethodPost, "first"); err != nil {
		t.Fatal(err)
	}

	r, err := http.NewRequestWithContext(t.Context(), http.MethodPost, s.URL,
		&slowBody{strings.NewReader("second"), s.CloseClientConnections})
	if err != nil {
		t.Fatal(err)
	}
	r.ContentLength = 6

	res, u, err := g.Do(r, g.Pick())
	if got := readOutcome(res, err); got.Body != "second" {
		t.Fatalf("response = %+v, error %v; want the body \"second\"", got, err)
	}
	u.Done()
}
