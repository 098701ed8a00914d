package app_test

import (
	"bufio"
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"errors"
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	"github.com/coder/websocket"

	"github.com/iapmesh/iapmesh/dev/app"
)

func serve(t *testing.T, h http.Handler) *httptest.Server {
	s := httptest.NewServer(h)
	t.Cleanup(s.Close)
	return s
}

// send sends a request and returns the response and its body.
func send(t *testing.T, r *http.Request) (*http.Response, string) {
	t.Helper()
	answer, err := http.DefaultClient.Do(r.WithContext(t.Context()))
	if err != nil {
		t.Fatal(err)
	}
	defer answer.Body.Close()
	body, err := io.ReadAll(answer.Body)
	if err != nil {
		t.Fatal(err)
	}
	return answer, string(body)
}

func request(t *testing.T, method, url string, body io.Reader) *http.Request {
	t.Helper()
	r, err := http.NewRequestWithContext(t.Context(), method, url, body)
	if err != nil {
		t.Fatal(err)
	}
	return r
}

func TestEchoReportsRequestDetails(t *testing.T) {
	t.Parallel()
	s := serve(t, app.NewEcho(app.Config{Region: "eu-west"}))
	r := request(t, http.MethodPatch, s.URL+"/a//b/../c%2Fd?x=1&x=2", strings.NewReader("twelve bytes"))
	r.Host = "echo.localhost"
	r.Header.Set("X-Custom", "yes")
	r.Header.Set(app.RegionHeader, "us-east")

	answer, body := send(t, r)
	var e app.Echo
	if err := json.Unmarshal([]byte(body), &e); err != nil {
		t.Fatalf("decode the echo response (status %d, body %s): %v", answer.StatusCode, body, err)
	}

	if e.Method != "PATCH" || e.Path != "/a//b/../c/d" ||
		!strings.HasSuffix(e.RequestURI, "/a//b/../c%2Fd?x=1&x=2") ||
		len(e.Query["x"]) != 2 || e.Headers.Get("X-Custom") != "yes" || e.BodyBytes != 12 ||
		e.Host != "echo.localhost" ||
		e.Region != "eu-west" || e.ServedBy != "us-east" || e.Remote == "" || e.Verified || e.Reason == "" {
		t.Errorf("echo response = %s, want it to mirror the request's method, path, query, headers, body size, host and regions, as unverified",
			body)
	}
}

func TestEchoHonorsStatusDelayAndBytesParameters(t *testing.T) {
	t.Parallel()
	s := serve(t, app.NewEcho(app.Config{}))
	began := time.Now()
	answer, body := send(t, request(t, http.MethodGet, s.URL+"/?status=418&delay=30ms&bytes=100000", nil))
	if answer.StatusCode != http.StatusTeapot || len(body) != 100_000 ||
		time.Since(began) < 30*time.Millisecond {
		t.Errorf("got status %d and %d bytes after %v, want 418 and 100000 bytes after at least 30ms",
			answer.StatusCode, len(body), time.Since(began))
	}

	for _, query := range []string{"status=99", "status=600", "status=x", "delay=2h", "delay=-1s", "bytes=-1",
		"bytes=999999999999"} {
		if answer, _ := send(t, request(t, http.MethodGet, s.URL+"/?"+query,
			nil)); answer.StatusCode != http.StatusBadRequest {
			t.Errorf("status for the invalid query %s = %d, want 400", query, answer.StatusCode)
		}
	}
}

func TestPagesGreetOnlyVerifiedUsers(t *testing.T) {
	t.Parallel()
	now := time.Now()
	m := newFakeJWKS(t)
	tk := goodToken(m.announce("k1"), now)
	tk.claims["name"] = "Ana <script>"
	assertion := tk.sign(t)

	for _, test := range []struct {
		name      string
		app       http.Handler
		path      string
		assertion string
		status    int
		want      []string
	}{
		{"echo", app.NewEcho(m.config()), "/", assertion,
			200, []string{"Hello, Ana &lt;script&gt;", "dev/engineering", "us-east"}},
		{"echo, nobody", app.NewEcho(m.config()), "/", "",
			200, []string{"anonymous user", "not verified: no X-Iapmesh"}},
		{"upload", app.NewEcho(m.config()), "/upload", assertion, 200, []string{`type="file"`}},
		{"billing", app.NewBilling(m.config()), "/", assertion, 200,
			[]string{"ana@example.com", "dev/engineering", "€ 681.00", "us-east"}},
		{"billing, nobody", app.NewBilling(m.config()), "/", "", 401, []string{"cannot identify you"}},
		{"billing, forged", app.NewBilling(m.config()), "/", assertion[:len(assertion)-4] + "AAAA", 401,
			[]string{"cannot identify you"}},
	} {
		r := request(t, http.MethodGet, serve(t, test.app).URL+test.path, nil)
		r.Header.Set("Accept", "text/html,*/*;q=0.8")
		r.Header.Set(app.RegionHeader, "us-east")
		r.Header.Set("X-Forwarded-Email", "root@example.com") // the applications must not trust this header
		if test.assertion != "" {
			r.Header.Set(app.AssertionHeader, test.assertion)
		}

		answer, body := send(t, r)
		if answer.StatusCode != test.status || strings.Contains(body, "<script") ||
			strings.Contains(body, "root@example.com") {
			t.Errorf("%s: status = %d, want %v and a page without scripts or the forwarded email: %s",
				test.name, answer.StatusCode, test.status, body)
		}
		for _, want := range test.want {
			if !strings.Contains(body, want) {
				t.Errorf("%s: the page lacks %q:\n%s", test.name, want, body)
			}
		}
		if policy := answer.Header.Get("Content-Security-Policy"); !strings.Contains(policy, "default-src 'none'") {
			t.Errorf("%s: Content-Security-Policy = %q, want default-src 'none'", test.name, policy)
		}
	}
}

func TestBillingReturnsJSONInvoiceOnlyWithAssertion(t *testing.T) {
	t.Parallel()
	now := time.Now()
	m := newFakeJWKS(t)
	key := m.announce("k1")
	s := serve(t, app.NewBilling(m.config()))

	r := request(t, http.MethodGet, s.URL, nil)
	answer, body := send(t, r)
	if answer.StatusCode != http.StatusUnauthorized ||
		answer.Header.Get("Content-Type") != "application/problem+json" {
		t.Errorf("without an assertion: status = %d, want 401 with application/problem+json: %s", answer.StatusCode, body)
	}

	r.Header.Set(app.AssertionHeader, goodToken(key, now).sign(t))
	_, body = send(t, r)
	var invoice app.Invoice
	if err := json.Unmarshal([]byte(body), &invoice); err != nil || invoice.User != "ana@example.com" ||
		invoice.Total != 68_100 ||
		len(invoice.Groups) != 1 || invoice.Groups[0] != "dev/engineering" {
		t.Errorf("invoice = %s (error: %v), want a total of 68100 for ana@example.com in dev/engineering", body, err)
	}
}

func TestWebSocketEchoesMessagesForAllowedOrigins(t *testing.T) {
	t.Parallel()
	s := serve(t, app.NewEcho(app.Config{Origins: []string{"app.example.com"}}))
	dial := func(origin string) (*websocket.Conn, *http.Response, error) {
		header := http.Header{}
		if origin != "" {
			header.Set("Origin", origin)
		}
		return websocket.Dial(t.Context(), s.URL+"/ws", &websocket.DialOptions{HTTPHeader: header})
	}

	for _, origin := range []string{"", "https://echo.localhost:18443", "https://echo.localhost",
		"https://app.example.com", s.URL} {
		conn, _, err := dial(origin)
		if err != nil {
			t.Fatalf("dial with the allowed origin %q: %v", origin, err)
		}
		for _, kind := range []websocket.MessageType{websocket.MessageText, websocket.MessageBinary} {
			sent := bytes.Repeat([]byte("x"), 10_000)
			if err := conn.Write(t.Context(), kind, sent); err != nil {
				t.Fatal(err)
			}
			got, message, err := conn.Read(t.Context())
			if err != nil || got != kind || !bytes.Equal(message, sent) {
				t.Errorf("origin %q: sent a %v, got a %v of %d bytes (error: %v), want the same message back",
					origin, kind, got, len(message), err)
			}
		}
		// Close waits at most 5 seconds for the handshake, which a busy machine may exceed.
		if err := conn.Close(websocket.StatusNormalClosure, ""); err != nil &&
			!errors.Is(err, context.DeadlineExceeded) {
			t.Errorf("origin %q: close: %v", origin, err)
		}
	}

	for _, origin := range []string{"https://evil.example.com", "https://localhost.evil.com",
		"https://echo.localhost.evil.com"} {
		if _, answer, err := dial(origin); err == nil || answer.StatusCode != http.StatusForbidden {
			t.Errorf("dial with the foreign origin %q: got error %v, want status 403", origin, err)
		}
	}
}

func TestServerSentEventsAreStreamedAsSent(t *testing.T) {
	t.Parallel()
	s := serve(t, app.NewEcho(app.Config{}))
	answer, body := send(t, request(t, http.MethodGet, s.URL+"/sse?interval=1ms&count=3", nil))
	if answer.Header.Get("Content-Type") != "text/event-stream" || strings.Count(body, "event: tick\n") != 3 ||
		!strings.Contains(body, "id: 3\nevent: tick\ndata: {\"n\":3,") || !strings.HasSuffix(body, "\n\n") {
		t.Errorf("want a text/event-stream with 3 tick events, got:\n%s", body)
	}

	// Each tick must arrive when it is sent, and not be buffered until the end: this stream never ends.
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	stream, err := http.DefaultClient.Do(request(t, http.MethodGet, s.URL+"/sse?interval=5ms",
		nil).WithContext(ctx))
	if err != nil {
		t.Fatal(err)
	}
	defer stream.Body.Close()
	lines := bufio.NewScanner(stream.Body)
	for n := 1; n <= 3; {
		if !lines.Scan() {
			t.Fatalf("the stream ended before tick %d: %v", n, lines.Err())
		}
		if data, ok := strings.CutPrefix(lines.Text(), "data: "); ok {
			var tick app.Tick
			if err := json.Unmarshal([]byte(data), &tick); err != nil || tick.N != n {
				t.Errorf("want tick number %d, got the event %s (error: %v)", n, data, err)
			}
			n++
		}
	}

	for _, query := range []string{"interval=x", "count=-1", "interval=2h"} {
		if answer, _ := send(t, request(t, http.MethodGet, s.URL+"/sse?"+query,
			nil)); answer.StatusCode != http.StatusBadRequest {
			t.Errorf("status for the invalid query %s = %d, want 400", query, answer.StatusCode)
		}
	}
}

func TestUploadIsStreamedAndRateLimited(t *testing.T) {
	t.Parallel()
	s := serve(t, app.NewEcho(app.Config{}))
	body := bytes.Repeat([]byte("0123456789"), 50_000)
	sum := sha256.Sum256(body)

	_, answer := send(t, request(t, http.MethodPut, s.URL+"/upload", bytes.NewReader(body)))
	var last app.Upload
	if err := json.Unmarshal([]byte(answer), &last); err != nil || !last.Done || last.Bytes != 500_000 ||
		last.SHA256 != hex.EncodeToString(sum[:]) {
		t.Errorf("upload response = %s (error: %v), want done with 500000 bytes and the body's SHA-256", answer, err)
	}

	// Send the second half only after the application has reported progress on the first.
	reader, writer := io.Pipe()
	defer writer.Close()
	written := make(chan error, 1)
	go func() { _, err := writer.Write(body[:250_000]); written <- err }()
	stream, err := http.DefaultClient.Do(request(t, http.MethodPost, s.URL+"/upload?progress=100000", reader))
	if err != nil {
		t.Fatal(err)
	}
	defer stream.Body.Close()

	lines := json.NewDecoder(stream.Body)
	var first app.Upload
	if err := lines.Decode(&first); err != nil || first.Done || first.Bytes < 100_000 || first.Bytes > 250_000 {
		t.Fatalf("first progress report = %+v (error: %v), want an unfinished upload of 100000 to 250000 bytes", first, err)
	}

	if err := <-written; err != nil {
		t.Fatal(err)
	}

	go func() { _, err := writer.Write(body[250_000:]); writer.Close(); written <- err }()
	for last = (app.Upload{}); !last.Done; {
		if err := lines.Decode(&last); err != nil {
			t.Fatal(err)
		}
	}
	if err := <-written; err != nil || last.Bytes != 500_000 || last.SHA256 != hex.EncodeToString(sum[:]) {
		t.Errorf("final progress report = %+v (error: %v), want 500000 bytes and the body's SHA-256", last, err)
	}

	began := time.Now()
	send(t, request(t, http.MethodPost, s.URL+"/upload?rate=100000", bytes.NewReader(body[:20_000])))
	if took := time.Since(began); took < 80*time.Millisecond { // the first 10,000 bytes are not throttled
		t.Errorf("uploading 20,000 bytes at 100,000 bytes/s took %v, want at least 80ms", took)
	}
}
