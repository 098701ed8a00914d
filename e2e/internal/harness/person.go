//go:build linux

package harness

import (
	"bufio"
	"context"
	"encoding/base64"
	"encoding/json"
	"fmt"
	"html"
	"io"
	"net"
	"net/http"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/coder/websocket"

	"github.com/iapmesh/iapmesh/dev"
	"github.com/iapmesh/iapmesh/dev/app"
	"github.com/iapmesh/iapmesh/dev/mesh"
)

// RequestWithin is the timeout of a request.
const RequestWithin = time.Minute

// Region is a region of a DevMesh, with the addresses of its node.
type Region struct {
	mesh.Region
	Mesh *DevMesh
}

// URL returns the HTTPS URL for host and path on this region's proxy port.
func (r Region) URL(host, path string) string {
	_, port, err := net.SplitHostPort(r.Proxy)
	if err != nil {
		r.Mesh.T.Fatal(err)
	}
	return "https://" + host + ":" + port + path
}

// Person is a simulated user with a browser.
type Person struct {
	dev.User
	T       testing.TB
	Mesh    *DevMesh
	Browser *dev.Browser
	API     *http.Client // shares the browser's cookies but follows no redirects
	Streams *http.Client // like API, but uses HTTP/1.1, which WebSockets require

	mu      sync.Mutex
	Answers []string // IDs of all requests that a proxy allowed or denied
}

// Person returns the named user with a new browser that has no cookies.
func (m *DevMesh) Person(name string) *Person {
	m.T.Helper()
	return m.PersonOf(m.User(name))
}

// PersonOf returns a person with a new browser for a user of the identity provider.
func (m *DevMesh) PersonOf(user dev.User) *Person {
	p := &Person{User: user, T: m.T, Mesh: m,
		Browser: dev.NewBrowser(dev.Config{CA: m.Roots, Timeout: RequestWithin})}
	p.API = dev.Client(dev.Config{CA: m.Roots, Timeout: RequestWithin, NoRedirects: true})
	p.Streams = dev.Client(dev.Config{CA: m.Roots, NoHTTP2: true, NoRedirects: true})
	p.API.Jar, p.Streams.Jar = p.Browser.Client.Jar, p.Browser.Client.Jar

	m.T.Cleanup(func() {
		for _, c := range []*http.Client{p.Browser.Client, p.API, p.Streams} {
			c.CloseIdleConnections()
		}
	})
	return p
}

// Answer is a fully read HTTP response.
type Answer struct {
	Status int
	URL    string // final URL, after any redirects
	ID     string // the X-Request-Id header
	Body   []byte
}

// ReadAnswer reads a whole response.
func ReadAnswer(r *http.Response) (Answer, error) {
	body, err := io.ReadAll(r.Body)
	return Answer{Status: r.StatusCode, URL: r.Request.URL.String(), ID: r.Header.Get("X-Request-Id"),
		Body: body}, err
}

// SignsIn opens the root page of a host through a region's proxy, and submits the sign-in form if one is
// shown.
func (p *Person) SignsIn(in Region, host string) Answer {
	p.T.Helper()
	return p.SignsInAt(in.URL(host, "/"))
}

// SignsInAt opens an address, signs in, and returns the final page.
func (p *Person) SignsInAt(address string) Answer {
	p.T.Helper()
	page, err := p.Browser.SignIn(p.T.Context(), address, p.Username, p.Password)
	if err != nil {
		p.T.Fatal(err)
	}
	a, err := ReadAnswer(page)
	if err != nil {
		p.T.Fatal(err)
	}
	return a
}

// ConsoleFinds waits until an audit log search in the console shows all the given strings.
func (m *DevMesh) ConsoleFinds(query string, texts ...string) {
	m.T.Helper()
	owner := m.Person("ana")
	Eventually(m.T, DoneWithin, "the console finds "+query, func() error {
		page := html.UnescapeString(string(owner.SignsInAt(strings.TrimSuffix(m.Regions[0].Console, "/") + "/audit?" + query).Body))
		for _, text := range texts {
			if !strings.Contains(page, text) {
				return fmt.Errorf("no %q in %s", text, Tail(page, 60))
			}
		}
		return nil
	})
}

// Tries requests a path as an API client that has the browser's cookies.
func (p *Person) Tries(in Region, host, path string) (Answer, error) {
	r, err := http.NewRequestWithContext(p.T.Context(), http.MethodGet, in.URL(host, path), nil)
	if err != nil {
		return Answer{}, err
	}
	r.Header.Set("Accept", "application/json")

	response, err := p.API.Do(r)
	if err != nil {
		return Answer{}, err
	}
	defer response.Body.Close()

	a, err := ReadAnswer(response)
	if err == nil && (a.Status == http.StatusOK || a.Status == http.StatusForbidden) {
		p.mu.Lock()
		p.Answers = append(p.Answers, a.ID)
		p.mu.Unlock()
	}
	return a, err
}

// Answered returns how many of the person's requests a proxy has allowed or denied.
func (p *Person) Answered() int {
	p.mu.Lock()
	defer p.mu.Unlock()
	return len(p.Answers)
}

// Asks is like Tries, but fails the test unless the response has the status want.
func (p *Person) Asks(in Region, host, path string, want int) Answer {
	p.T.Helper()
	a, err := p.Tries(in, host, path)
	if err != nil {
		p.T.Fatal(err)
	}
	if a.Status != want {
		p.T.Fatalf("request by %s for %s%s in %s: got status %d, want %d: %s",
			p.Username, host, path, in.Name, a.Status, want, Tail(string(a.Body), 20))
	}
	return a
}

// IsServed calls the echo application, and fails the test unless the request passed through the given region
// and carried a valid assertion for this person.
func (p *Person) IsServed(in Region) app.Echo {
	p.T.Helper()
	a := p.Asks(in, p.Mesh.Hosts.Echo, "/hello", http.StatusOK)
	var e app.Echo
	if err := json.Unmarshal(a.Body, &e); err != nil {
		p.T.Fatalf("decode the echo application's response %q: %v", a.Body, err)
	}

	switch {
	case !e.Verified:
		p.T.Fatalf("the echo application could not verify the assertion for %s in %s: %s",
			p.Username, in.Name, e.Reason)
	case e.Claims.Email != p.Username:
		p.T.Fatalf("email in the assertion = %s (region %s), want %s", e.Claims.Email, in.Name, p.Username)
	case in.Name != "" && e.ServedBy != in.Name:
		p.T.Fatalf("region that served the echo request = %q, want %q", e.ServedBy, in.Name)
	}

	for name, values := range e.Headers {
		if strings.Contains(strings.Join(values, " "), "__Host-iapmesh") {
			p.T.Fatalf("the echo application received an iapmesh cookie in the header %s, want it stripped", name)
		}
	}
	return e
}

// SessionKID returns the ID of the key that signed the browser's session cookie for the echo host.
func (p *Person) SessionKID(in Region) string {
	p.T.Helper()
	c, ok := p.Browser.Cookie(in.URL(p.Mesh.Hosts.Echo, "/"), "__Host-iapmesh_session")
	if !ok {
		p.T.Fatalf("%s has no session cookie", p.Username)
	}
	return KIDOf(p.T, c.Value)
}

// AssertionKID returns the ID of the key that signed the assertion that the echo application received.
func AssertionKID(t *testing.T, e app.Echo) string {
	t.Helper()
	return KIDOf(t, e.Headers.Get(app.AssertionHeader))
}

// KIDOf returns the key ID in a token's header.
func KIDOf(t testing.TB, token string) string {
	t.Helper()
	head, _, _ := strings.Cut(token, ".")
	data, err := base64.RawURLEncoding.DecodeString(head)
	if err != nil {
		t.Fatalf("decode the token's header: %v", err)
	}
	var header struct {
		KID string `json:"kid"`
	}
	if err := json.Unmarshal(data, &header); err != nil || header.KID == "" {
		t.Fatalf("token header = %s (error: %v), want JSON with a kid", data, err)
	}
	return header.KID
}

// Stream is a long-lived connection, such as a WebSocket, an event stream or an upload.
type Stream struct {
	Name  string
	Ended chan struct{} // closed when the stream ends
	At    time.Time     // when the stream ended; valid after Ended is closed
	err   error         // why the stream ended
}

func (s *Stream) end(err error) {
	s.At, s.err = time.Now(), err
	close(s.Ended)
}

// IsOpen fails the test if the stream has ended.
func (s *Stream) IsOpen(t *testing.T) {
	t.Helper()
	select {
	case <-s.Ended:
		t.Fatalf("%s has ended (%v), want it still open", s.Name, s.err)
	default:
	}
}

// OpensWebSocket opens a WebSocket to the echo application and checks that it echoes a message. The returned
// Stream ends when the connection closes.
func (p *Person) OpensWebSocket(in Region) *Stream {
	p.T.Helper()
	ctx, cancel := context.WithTimeout(p.T.Context(), RequestWithin)
	defer cancel()

	target := in.URL(p.Mesh.Hosts.Echo, "/ws")
	conn, _, err := websocket.Dial(ctx, target, &websocket.DialOptions{
		HTTPClient: p.Streams, HTTPHeader: http.Header{"Origin": {in.URL(p.Mesh.Hosts.Echo, "")}},
	})
	if err != nil {
		p.T.Fatalf("open a WebSocket in %s: %v", in.Name, err)
	}
	p.T.Cleanup(func() { _ = conn.CloseNow() })

	if err := conn.Write(ctx, websocket.MessageText, []byte("hello")); err != nil {
		p.T.Fatalf("write to the WebSocket in %s: %v", in.Name, err)
	}
	if _, got, err := conn.Read(ctx); err != nil || string(got) != "hello" {
		p.T.Fatalf("read from the WebSocket in %s = %q, %v; want the echo \"hello\"", in.Name, got, err)
	}

	s := &Stream{Name: "the WebSocket in " + in.Name, Ended: make(chan struct{})}
	go func() {
		_, _, err := conn.Read(context.WithoutCancel(p.T.Context()))
		s.end(err)
	}()
	return s
}

// OpensEvents subscribes to the echo application's server-sent events and waits for the first event. The
// returned Stream ends when the connection closes.
func (p *Person) OpensEvents(in Region) *Stream {
	p.T.Helper()
	ctx, cancel := context.WithCancel(context.WithoutCancel(p.T.Context()))
	p.T.Cleanup(cancel)

	r, err := http.NewRequestWithContext(ctx, http.MethodGet, in.URL(p.Mesh.Hosts.Echo, "/sse?interval=100ms"),
		nil)
	if err != nil {
		p.T.Fatal(err)
	}
	r.Header.Set("Accept", "text/event-stream")

	response, err := p.Streams.Do(r)
	if err != nil {
		p.T.Fatal(err)
	}
	if response.StatusCode != http.StatusOK {
		response.Body.Close()
		p.T.Fatalf("status of the event stream in %s = %d, want 200", in.Name, response.StatusCode)
	}

	lines := bufio.NewScanner(response.Body)
	if !lines.Scan() {
		p.T.Fatalf("the event stream in %s ended before its first event: %v", in.Name, lines.Err())
	}

	s := &Stream{Name: "the events in " + in.Name, Ended: make(chan struct{})}
	go func() {
		defer response.Body.Close()
		for lines.Scan() {
		}
		s.end(fmt.Errorf("end of stream: %w", errOr(lines.Err(), io.EOF)))
	}()
	return s
}

// Uploads starts an endless upload to the echo application and waits until the application reports progress.
// The returned Stream ends when the upload is cut off.
func (p *Person) Uploads(in Region) *Stream {
	p.T.Helper()
	ctx, cancel := context.WithCancel(context.WithoutCancel(p.T.Context()))
	p.T.Cleanup(cancel)
	body, send := io.Pipe()
	p.T.Cleanup(func() { _ = send.Close() })

	r, err := http.NewRequestWithContext(ctx, http.MethodPost,
		in.URL(p.Mesh.Hosts.Echo, "/upload?progress=1000&rate=200000"), body)
	if err != nil {
		p.T.Fatal(err)
	}

	go func() {
		for piece := make([]byte, 4000); ; {
			if _, err := send.Write(piece); err != nil { // the HTTP client has stopped reading the body
				return
			}
		}
	}()

	r.Header.Set("Accept", "application/json")
	response, err := p.API.Do(r) // with HTTP/2, the response starts while the body is still being sent
	if err != nil {
		p.T.Fatalf("start an upload in %s: %v", in.Name, err)
	}
	if response.StatusCode != http.StatusOK {
		response.Body.Close()
		p.T.Fatalf("status of the upload in %s = %d, want 200", in.Name, response.StatusCode)
	}

	lines := bufio.NewScanner(response.Body)
	if !lines.Scan() {
		p.T.Fatalf("the upload in %s ended before its first progress report: %v", in.Name, lines.Err())
	}

	s := &Stream{Name: "the upload in " + in.Name, Ended: make(chan struct{})}
	go func() {
		defer response.Body.Close()
		for lines.Scan() {
		}
		s.end(fmt.Errorf("end of answer: %w", errOr(lines.Err(), io.EOF)))
	}()
	return s
}

func errOr(err, otherwise error) error {
	if err == nil {
		return otherwise
	}
	return err
}

// Gets sends a GET request with the given headers, which may override Host. It does not follow redirects.
func (p *Person) Gets(address string, headers http.Header) (Answer, http.Header) {
	p.T.Helper()
	r, err := http.NewRequestWithContext(p.T.Context(), http.MethodGet, address, nil)
	if err != nil {
		p.T.Fatal(err)
	}

	r.Host, r.Header = headers.Get("Host"), headers
	res, err := p.API.Do(r)
	if err != nil {
		p.T.Fatal(err)
	}

	defer res.Body.Close()
	a, err := ReadAnswer(res)
	if err != nil {
		p.T.Fatal(err)
	}
	return a, res.Header
}

// Opens opens an address in the person's browser.
func (p *Person) Opens(address string) *http.Response {
	p.T.Helper()
	page, err := p.Browser.Get(p.T.Context(), address)
	if err != nil {
		p.T.Fatal(err)
	}
	return page
}

// Sends submits the only form on a page, as the page's script or the user would.
func (p *Person) Sends(page *http.Response) *http.Response {
	p.T.Helper()
	forms, err := dev.Forms(page)
	if err != nil || len(forms) != 1 {
		a, _ := ReadAnswer(page)
		p.T.Fatalf("the page %s (status %d) has %d forms, want exactly one (error: %v): %s",
			page.Request.URL, page.StatusCode, len(forms), err, a.Body)
	}
	next, err := p.Browser.Submit(p.T.Context(), page, forms[0], nil)
	if err != nil {
		p.T.Fatal(err)
	}
	return next
}
