package console_test

import (
	"bufio"
	"bytes"
	"context"
	"html"
	"io"
	"mime/multipart"
	"net/http"
	"net/url"
	"regexp"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/dev"
	"github.com/iapmesh/iapmesh/node/console/internal/session"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
)

const ana, bob, mallory = "ana@example.com", "bob@example.com", "mallory@example.com"

// consoleUser is a user with a browser at the console of one node.
type consoleUser struct {
	t       *testing.T
	mesh    *nodetest.Mesh
	at      *nodetest.Region
	browser *dev.Browser
}

// consolePage is a response of the console, with its body already read.
type consolePage struct {
	*http.Response
	html string
	text string // the visible text, without markup
}

var (
	markupPattern  = regexp.MustCompile(`(?s)<style>.*?</style>|<script.*?</script>|<[^>]*>`)
	timeTagPattern = regexp.MustCompile(`</?time[^>]*>`)
	spaces         = regexp.MustCompile(`\s+`)
)

func (a *consoleUser) read(resp *http.Response, err error) consolePage {
	a.t.Helper()
	if err != nil {
		a.t.Fatal(err)
	}
	defer resp.Body.Close()
	body, err := io.ReadAll(resp.Body)
	if err != nil {
		a.t.Fatal(err)
	}

	resp.Body = io.NopCloser(bytes.NewReader(body))
	text := markupPattern.ReplaceAllString(timeTagPattern.ReplaceAllString(string(body), ""), " ")
	return consolePage{resp, string(body), html.UnescapeString(spaces.ReplaceAllString(text, " "))}
}

func signedOutUser(t *testing.T, mesh *nodetest.Mesh, at *nodetest.Region) *consoleUser {
	return &consoleUser{t: t, mesh: mesh, at: at, browser: mesh.Browser()}
}

func (a *consoleUser) triesToSignIn(user string) (page consolePage) {
	a.t.Helper()
	a.mesh.Eventually("the identity provider answers in time", func() bool {
		page = a.read(a.browser.SignIn(a.t.Context(), a.at.Console("/keys"), user, a.mesh.Password(user)))
		return page.StatusCode != http.StatusServiceUnavailable
	})
	return page
}

func signIn(t *testing.T, mesh *nodetest.Mesh, at *nodetest.Region, user string) *consoleUser {
	t.Helper()
	a := signedOutUser(t, mesh, at)
	if page := a.triesToSignIn(user); page.StatusCode != http.StatusOK || page.Request.URL.Path != "/keys" {
		t.Fatalf("sign-in of %s ended with %s at %s, want 200 at /keys: %s", user, page.Status, page.Request.URL, page.text)
	}
	return a
}

func (a *consoleUser) token() string {
	a.t.Helper()
	c, ok := a.browser.Cookie(a.at.Console("/"), session.Cookie)
	if !ok {
		a.t.Fatal("the browser has no console session cookie")
	}
	return c.Value
}

// withSession stores token as the browser's session cookie.
func (a *consoleUser) withSession(token string) *consoleUser {
	at, _ := url.Parse(a.at.Console("/"))
	a.browser.Client.Jar.SetCookies(at, []*http.Cookie{{Name: session.Cookie, Value: token, Path: "/", Secure: true}})
	return a
}

// send makes one request and does not follow redirects. headers holds alternating names and values.
func (a *consoleUser) send(ctx context.Context, method, path string, body io.Reader, headers ...string) (*http.Response, error) {
	r, err := http.NewRequestWithContext(ctx, method, a.at.Console(path), body)
	if err != nil {
		return nil, err
	}

	r.Header.Set("Sec-Fetch-Site", "same-origin")
	for i := 0; i < len(headers); i += 2 {
		r.Header.Set(headers[i], headers[i+1])
	}

	client := *a.browser.Client
	client.CheckRedirect = func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse }
	return client.Do(r)
}

func (a *consoleUser) get(path string, headers ...string) consolePage {
	a.t.Helper()
	return a.read(a.send(a.t.Context(), http.MethodGet, path, nil, headers...))
}

func (a *consoleUser) isSignedIn() bool { return a.get("/keys").StatusCode == http.StatusOK }

// sees reloads a page until its text contains all the given words.
func (a *consoleUser) sees(path string, words ...string) (page consolePage) {
	a.t.Helper()
	defer func() {
		if a.t.Failed() {
			a.t.Logf("last text of page %s: %s", path, page.text)
		}
	}()
	a.mesh.Eventually(path+" says "+strings.Join(words, "; "), func() bool {
		page = a.get(path)
		for _, w := range words {
			if !strings.Contains(page.text, w) {
				return false
			}
		}
		return true
	})
	return page
}

// posts submits a form, and retries while no leader is available. fields holds alternating names and
// values; the field named "file" is uploaded as a file.
func (a *consoleUser) posts(path string, fields ...string) (page consolePage) {
	a.t.Helper()
	a.mesh.Eventually("a leader is available to handle the form", func() bool {
		page = a.postsOnce(path, fields...)
		return page.StatusCode != http.StatusServiceUnavailable
	})
	return page
}

// postsOnce is posts without retries.
func (a *consoleUser) postsOnce(path string, fields ...string) consolePage {
	a.t.Helper()
	var body bytes.Buffer
	form := multipart.NewWriter(&body)
	for i := 0; i < len(fields); i += 2 {
		if fields[i] == "file" {
			w, _ := form.CreateFormFile("file", "mine.yaml")
			io.WriteString(w, fields[i+1])
		} else {
			form.WriteField(fields[i], fields[i+1])
		}
	}
	form.Close()

	return a.read(a.send(a.t.Context(), http.MethodPost, path, &body, "Content-Type", form.FormDataContentType()))
}

// changes is like posts, but the form must succeed. It returns the redirect target.
func (a *consoleUser) changes(path string, fields ...string) string {
	a.t.Helper()
	page := a.posts(path, fields...)
	if page.StatusCode != http.StatusSeeOther {
		a.t.Fatalf("POST %s %q: status = %s, want 303: %s", path, fields, page.Status, page.text)
	}
	return page.Header.Get("Location")
}

// field returns the value of a hidden form field.
func (p consolePage) field(t *testing.T, name string) string {
	t.Helper()
	found := regexp.MustCompile(`name="` + name + `" value="([^"]*)"`).FindStringSubmatch(p.html)
	if found == nil {
		t.Fatalf("the page has no form field %s: %s", name, p.text)
	}
	return html.UnescapeString(found[1])
}

// eventStream reads the server-sent events of a page.
type eventStream struct {
	t     *testing.T
	lines *bufio.Scanner
}

func (a *consoleUser) watches(path string) eventStream {
	a.t.Helper()
	ctx, cancel := context.WithTimeout(a.t.Context(), nodetest.Patience)
	a.t.Cleanup(cancel)
	resp, err := a.send(ctx, http.MethodGet, path, nil, "Accept", "text/event-stream")
	if err != nil || resp.Header.Get("Content-Type") != "text/event-stream" {
		a.t.Fatalf("open the event stream of %s: response %v, error %v; want text/event-stream", path, resp, err)
	}
	return eventStream{a.t, bufio.NewScanner(resp.Body)}
}

// until reads until a line contains text, and returns false if the stream ends first.
func (e eventStream) until(text string) bool {
	e.t.Helper()
	for e.lines.Scan() {
		if strings.Contains(e.lines.Text(), text) {
			return true
		}
	}
	if err := e.lines.Err(); err != nil {
		e.t.Fatalf("wait for %q: %v", text, err)
	}
	return false
}
