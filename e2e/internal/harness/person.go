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

	"github.com/iapmesh/iapmesh/internal/dev"
	"github.com/iapmesh/iapmesh/internal/dev/app"
	"github.com/iapmesh/iapmesh/internal/dev/mesh"
)

// RequestWithin is the timeout of a request.
const RequestWithin = time.Minute

// Region is one region's node as users reach it.
type Region struct {
	mesh.Region
	Mesh *DevMesh
}

// URL is a page of a host, on this region's port.
func (r Region) URL(host, path string) string {
	_, port, err := net.SplitHostPort(r.Proxy)
	if err != nil {
		r.Mesh.T.Fatal(err)
	}
	return "https://" + host + ":" + port + path
}

// Person is somebody with a browser.
type Person struct {
	dev.User
	T       testing.TB
	Mesh    *DevMesh
	Browser *dev.Browser
	API     *http.Client // the browser's cookies, no redirects
	Streams *http.Client // the same over HTTP/1.1, as WebSockets want

	mu      sync.Mutex
	Answers []string // ids of all requests that were answered by a decision
}

// Person gives a user a new browser, without cookies.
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

// Answer is what came back, read whole.
type Answer struct {
	Status int
	URL    string // where it was found
	ID     string // of the request
	Body   []byte
}

// ReadAnswer reads a whole response.
func ReadAnswer(r *http.Response) (Answer, error) {
	body, err := io.ReadAll(r.Body)
	return Answer{Status: r.StatusCode, URL: r.Request.URL.String(), ID: r.Header.Get("X-Request-Id"),
		Body: body}, err
}

// SignsIn opens a page of a host in a region as a browser does, filling in the form if one is shown.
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

// ConsoleFinds waits until a search of the audit log in the console shows all these texts.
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

// Tries asks for a path as a program with the browser's cookies does.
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

// Answered returns how many requests a proxy has decided for the person.
func (p *Person) Answered() int {
	p.mu.Lock()
	defer p.mu.Unlock()
	return len(p.Answers)
}

// Asks is tries, and must get an answer of that status.
func (p *Person) Asks(in Region, host, path string, want int) Answer {
	p.T.Helper()
	a, err := p.Tries(in, host, path)
	if err != nil {
		p.T.Fatal(err)
	}
	if a.Status != want {
		p.T.Fatalf("%s asks %s%s in %s: status %d, want %d: %s", p.Username, host, path, in.Name, a.Status,
			want, Tail(string(a.Body), 20))
	}
	return a
}

// IsServed asks echo, which must see this person by a verified assertion, from this region.
func (p *Person) IsServed(in Region) app.Echo {
	p.T.Helper()
	a := p.Asks(in, p.Mesh.Hosts.Echo, "/hello", http.StatusOK)
	var e app.Echo
	if err := json.Unmarshal(a.Body, &e); err != nil {
		p.T.Fatalf("echo answers %s: %v", a.Body, err)
	}
	switch {
	case !e.Verified:
		p.T.Fatalf("echo could not verify %s in %s: %s", p.Username, in.Name, e.Reason)
	case e.Claims.Email != p.Username:
		p.T.Fatalf("echo sees %s in %s, want %s", e.Claims.Email, in.Name, p.Username)
	case in.Name != "" && e.ServedBy != in.Name:
		p.T.Fatalf("echo was served by %q, want %q", e.ServedBy, in.Name)
	}
	for name, values := range e.Headers {
		if strings.Contains(strings.Join(values, " "), "__Host-iapmesh") {
			p.T.Fatalf("echo got our cookie in %s", name)
		}
	}
	return e
}

// SessionKID is the id of the key that signed the browser's session at echo.
func (p *Person) SessionKID(in Region) string {
	p.T.Helper()
	c, ok := p.Browser.Cookie(in.URL(p.Mesh.Hosts.Echo, "/"), "__Host-iapmesh_session")
	if !ok {
		p.T.Fatalf("%s has no session cookie", p.Username)
	}
	return KIDOf(p.T, c.Value)
}

// AssertionKID is the id of the key that signed what echo was told.
func AssertionKID(t *testing.T, e app.Echo) string {
	t.Helper()
	return KIDOf(t, e.Headers.Get(app.AssertionHeader))
}

// KIDOf returns the key id in a token's header.
func KIDOf(t testing.TB, token string) string {
	t.Helper()
	head, _, _ := strings.Cut(token, ".")
	data, err := base64.RawURLEncoding.DecodeString(head)
	if err != nil {
		t.Fatalf("token: %v", err)
	}
	var header struct {
		KID string `json:"kid"`
	}
	if err := json.Unmarshal(data, &header); err != nil || header.KID == "" {
		t.Fatalf("token header %s: %v", data, err)
	}
	return header.KID
}

// Stream is something that stays open.
type Stream struct {
	Name  string
	Ended chan struct{} // closed when it ends
	At    time.Time     // when; after ended
	err   error         // how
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
		t.Fatalf("%s has ended: %v", s.Name, s.err)
	default:
	}
}

// OpensWebSocket opens one at echo, proves that it echoes, and watches it.
func (p *Person) OpensWebSocket(in Region) *Stream {
	p.T.Helper()
	ctx, cancel := context.WithTimeout(p.T.Context(), RequestWithin)
	defer cancel()
	target := in.URL(p.Mesh.Hosts.Echo, "/ws")
	conn, _, err := websocket.Dial(ctx, target, &websocket.DialOptions{
		HTTPClient: p.Streams, HTTPHeader: http.Header{"Origin": {in.URL(p.Mesh.Hosts.Echo, "")}},
	})
	if err != nil {
		p.T.Fatalf("WebSocket in %s: %v", in.Name, err)
	}
	p.T.Cleanup(func() { _ = conn.CloseNow() })
	if err := conn.Write(ctx, websocket.MessageText, []byte("hello")); err != nil {
		p.T.Fatalf("WebSocket in %s: %v", in.Name, err)
	}
	if _, got, err := conn.Read(ctx); err != nil || string(got) != "hello" {
		p.T.Fatalf("WebSocket in %s: %q, %v", in.Name, got, err)
	}
	s := &Stream{Name: "the WebSocket in " + in.Name, Ended: make(chan struct{})}
	go func() {
		_, _, err := conn.Read(context.WithoutCancel(p.T.Context()))
		s.end(err)
	}()
	return s
}

// OpensEvents opens echo's server-sent events, waits for the first, and watches the rest.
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
		p.T.Fatalf("events in %s: status %d", in.Name, response.StatusCode)
	}
	lines := bufio.NewScanner(response.Body)
	if !lines.Scan() {
		p.T.Fatalf("events in %s: %v", in.Name, lines.Err())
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

// Uploads sends a body without end to echo, waits until echo says that it reads, and watches.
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
			if _, err := send.Write(piece); err != nil { // the client has stopped reading it
				return
			}
		}
	}()
	r.Header.Set("Accept", "application/json")
	response, err := p.API.Do(r) // HTTP/2: the answer begins while the body goes on
	if err != nil {
		p.T.Fatalf("upload in %s: %v", in.Name, err)
	}
	if response.StatusCode != http.StatusOK {
		response.Body.Close()
		p.T.Fatalf("upload in %s: status %d", in.Name, response.StatusCode)
	}
	lines := bufio.NewScanner(response.Body)
	if !lines.Scan() {
		p.T.Fatalf("upload in %s: %v", in.Name, lines.Err())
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

// Gets sends a request with these headers, and follows no redirect. They may name another Host.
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

// Sends the form of a page, as its script or the user would.
func (p *Person) Sends(page *http.Response) *http.Response {
	p.T.Helper()
	forms, err := dev.Forms(page)
	if err != nil || len(forms) != 1 {
		a, _ := ReadAnswer(page)
		p.T.Fatalf("%s answers %d with %d forms: %v: %s", page.Request.URL, page.StatusCode, len(forms), err, a.Body)
	}
	next, err := p.Browser.Submit(p.T.Context(), page, forms[0], nil)
	if err != nil {
		p.T.Fatal(err)
	}
	return next
}
