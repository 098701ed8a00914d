package idpsuite_test

import (
	"bytes"
	"cmp"
	"context"
	"crypto/rand"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"net/url"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc"

	adminprofile "github.com/iapmesh/iapmesh/cluster/profile"
	"github.com/iapmesh/iapmesh/dev"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/signin/session"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
	"github.com/iapmesh/iapmesh/testkit/samltest"
)

const (
	region = "eu-west"
	step   = 10 * time.Minute // amount by which the simulated clock advances

	maxPages = 20 // maximum number of pages that a browser follows in one navigation
)

// company is the test fixture: a real node with the default session timeouts, a simulated identity provider
// for each profile, and the upstream application.
type company struct {
	t       *testing.T
	mesh    *nodetest.Mesh
	servers []*server
	yaml    string
	elapsed time.Duration
	streams sync.Map // ping channels of the open event streams, by stream ID

	application *httptest.Server
	lastPage    string // the last page that any browser loaded, for failure messages

	// All browsers and RPCs reuse these connections, because TLS handshakes are the tests' largest cost.
	transport http.RoundTripper
	admin     *adminprofile.Client
}

// newCompany starts the fixture and gives each provider these routes: /NAME/any for all signed-in users,
// /NAME/mail for the domain example.com, /NAME/staff for the group staff, /NAME/mfa1 and /NAME/mfa12 for
// users with MFA in the last 1 or 12 hours, and /NAME/acr for an authentication context class.
func newCompany(t *testing.T, profiles []profile) *company {
	c := &company{t: t, mesh: nodetest.Start(t, region)}
	documents := []string{c.mesh.Configuration()}

	for _, p := range profiles {
		s := newServer(t, c.mesh, p)
		c.servers, documents = append(c.servers, s), append(documents, s.yaml())
		staff := "domains: [example.com]"
		if p.staff != "" {
			staff = fmt.Sprintf("groups: [%s/%s]", p.name, p.staff)
		}
		for path, rule := range map[string]string{"any": "authenticated: true", "mail": "domains: [example.com]",
			"staff": staff, "mfa1": "authenticated: true, mfa: 1h", "mfa12": "authenticated: true, mfa: 12h",
			"acr": fmt.Sprintf("authenticated: true, acr: [%q]", p.classes.demanded())} {
			documents = append(documents, c.routeYAML(p.name, path, rule))
		}
	}
	c.yaml = strings.Join(documents, "\n---\n")

	hasSAML := slices.ContainsFunc(profiles, func(p profile) bool { return p.saml != nil })
	if hasSAML {
		c.setSAMLKey()
	}
	c.mesh.Apply(c.yaml)
	if hasSAML {
		c.awaitSAMLKey()
	}
	return c
}

// routeYAML returns a Route for /PROVIDER/PATH with one allow rule.
func (c *company) routeYAML(provider, path, rule string) string {
	if c.application == nil {
		c.application = httptest.NewServer(http.HandlerFunc(c.serve))
		c.t.Cleanup(c.application.Close)
	}

	// The simulated providers have only the company's accounts, like an Auth0 tenant without sign-ups.
	return fmt.Sprintf("kind: Route\ntags: {accept: open_provider}\nname: %[1]s-%[2]s\nhosts: [%[3]s]\npath: /%[1]s/%[2]s\n"+
		"identity_providers: [%[1]s]\nupstreams: [{url: %[4]s}]\nallow: [{%[5]s}]\n",
		provider, path, nodetest.EchoHost, c.application.URL, rule)
}

func (c *company) awaitSAMLKey() {
	c.t.Helper()
	c.mesh.Eventually("the proxy has the key for SAML", func() bool {
		return c.mesh.In(region).Visit(nodetest.SignInHost, "/.iapmesh/saml").StatusCode == http.StatusOK
	})
}

func (c *company) setSAMLKey() {
	c.t.Helper()
	call(c, iapmeshv1.NewConfigServiceClient, iapmeshv1.ConfigServiceClient.SetSecret,
		&iapmeshv1.SetSecretRequest{Name: samltest.Secret, Value: samltest.Key()})
}

// applyAgain reapplies the configuration and returns the leader's warnings.
func (c *company) applyAgain() (warnings []string) {
	c.t.Helper()
	docs, err := resource.Parse("mesh.yaml", []byte(c.yaml))
	if err != nil {
		c.t.Fatal(err)
	}

	req := &iapmeshv1.ApplyRequest{}
	for _, d := range docs {
		req.Resources = append(req.Resources, &iapmeshv1.Resource{Kind: d.Ref().Kind, Name: d.Ref().Name, Spec: d.JSON})
	}

	c.mesh.Eventually("Apply has probed all providers without a timeout", func() bool {
		err = c.mesh.Try(func(ctx context.Context, conn grpc.ClientConnInterface, o ...grpc.CallOption) error {
			resp, err := iapmeshv1.NewConfigServiceClient(conn).Apply(ctx, req, o...)
			warnings = resp.GetWarnings()
			return err
		})
		return !strings.Contains(strings.Join(warnings, " "), "deadline exceeded")
	})

	if err != nil {
		c.t.Fatal(err)
	}
	return warnings
}

// serve is the upstream application. A request with the stream parameter stays open, and receives one byte
// for each ping.
func (c *company) serve(w http.ResponseWriter, r *http.Request) {
	pings, stream := c.streams.Load(r.URL.Query().Get("stream"))
	if !stream {
		return
	}

	w.Header().Set("Content-Type", "text/event-stream")
	for {
		_ = http.NewResponseController(w).Flush()
		select {
		case <-pings.(chan struct{}):
			_, _ = io.WriteString(w, "\n")
		case <-r.Context().Done():
			return
		}
	}
}

// advanceTo advances the clock in steps until elapsed has passed, and calls each after every step. The
// clock stays half a step behind elapsed, so that no step coincides with an expiry.
func (c *company) advanceTo(elapsed time.Duration, each func()) {
	for c.elapsed < elapsed {
		if c.mesh.Drift(step / 2); c.elapsed > 0 {
			c.mesh.Drift(step / 2)
		}
		c.elapsed += step
		c.mesh.In(region).Sweep()
		each()
	}
}

// emptyBrowser returns a browser without cookies.
func (c *company) emptyBrowser() *dev.Browser {
	b := c.mesh.Browser()
	c.transport = cmp.Or(c.transport, b.Client.Transport)
	b.Client.Transport = c.transport
	return b
}

// user is a person with an account and a browser, and usually a session and an open connection.
type user struct {
	*account
	c       *company
	idp     provider
	at      *server // the same provider as idp, in tests that need the simulated server
	browser *dev.Browser
	page    *http.Response // the page that the browser currently shows
	cookies []*http.Cookie // the cookies as they were right after the sign-in
	stream  *connection
}

// signInAtAllProviders signs in a user with this name at each provider, and opens a connection to the staff
// route for each user.
func (c *company) signInAtAllProviders(name string) (users []*user) {
	for _, s := range c.servers {
		u := c.signIn(s, name, true)
		u.stream = u.connect("staff")
		users = append(users, u)
	}
	return users
}

func (c *company) signIn(s *server, name string, secondFactor bool) *user {
	c.t.Helper()
	u := &user{c: c, at: s, browser: c.emptyBrowser()}
	u.useNewAccount(name, secondFactor)
	if status, text := u.visit("any"); status != http.StatusOK {
		c.t.Fatalf("%s: sign-in status = %d, want 200: %s", u, status, text)
	}

	u.cookies = u.browser.Client.Jar.Cookies(u.address("any"))
	c.awaitSession(u)
	return u
}

// awaitSession returns the leader's record of the browser's sign-in, which proxies deliver in the background.
func (c *company) awaitSession(u *user) *iapmeshv1.SessionStatus {
	c.t.Helper()
	r := &http.Request{Header: http.Header{}}
	r.AddCookie(u.renewalCookie())
	id, _ := session.ReadRenewal(r)

	var found []*iapmeshv1.SessionStatus
	c.mesh.Eventually("the leader has recorded the sign-in", func() bool {
		found = call(c, iapmeshv1.NewSessionServiceClient, iapmeshv1.SessionServiceClient.ListSessions,
			&iapmeshv1.ListSessionsRequest{Name: id}).Sessions
		return len(found) == 1
	})
	return found[0]
}

// useNewAccount creates an account at the provider, and makes the browser use it from now on.
func (u *user) useNewAccount(name string, secondFactor bool) {
	u.idp = u.at
	u.at.change(func() {
		u.account = &account{name: name, number: len(u.at.accounts) + 1, groups: []string{"all", "staff"},
			secondFactor: secondFactor}
		u.at.accounts[name] = u.account
	})

	provider, _ := url.Parse(u.at.url)
	u.browser.Client.Jar.SetCookies(provider, []*http.Cookie{{Name: personCookie, Value: name}})
}

func (u *user) String() string {
	return fmt.Sprintf("%s of %s after %s", u.name, u.idp.traits().name, u.c.elapsed)
}

func (u *user) address(route string) *url.URL {
	at, _ := url.Parse(u.c.mesh.In(region).URL(nodetest.EchoHost, "/"+u.idp.traits().name+"/"+route))
	return at
}

// forms returns how many times the provider has shown the user a form.
func (u *user) forms() (n int) {
	u.at.change(func() { n = u.formsShown })
	return n
}

// visit opens a page of a route, and follows all redirects.
func (u *user) visit(route string) (status int, text string) {
	u.c.t.Helper()
	return u.open(u.address(route).String())
}

func (u *user) opens(route string) bool {
	u.c.t.Helper()
	status, _ := u.visit(route)
	return status == http.StatusOK && u.page.Request.URL.Hostname() == nodetest.EchoHost
}

// follow continues a navigation until it reaches a final page. It follows Refresh headers, submits SAML
// forms and fills in the provider's forms.
func (u *user) follow(page *http.Response, err error) (status int, text string) {
	u.c.t.Helper()
	for range maxPages {
		if err != nil {
			u.c.t.Fatalf("%s: load page: %v", u, err)
		}
		body, _ := io.ReadAll(page.Body)
		page.Body = io.NopCloser(bytes.NewReader(body))
		_, content, _ := strings.Cut(string(body), "</style>")
		text = cmp.Or(content, string(body))
		u.page, u.c.lastPage = page, page.Request.URL.Path+": "+page.Status+": "+text

		if _, next, refresh := strings.Cut(page.Header.Get("Refresh"), "url="); refresh {
			page, err = u.browser.Get(u.c.t.Context(), next)
		} else if forms, _ := dev.Forms(page); len(forms) == 1 && isSAML(forms[0]) {
			page, err = u.browser.Submit(u.c.t.Context(), page, forms[0], nil)
		} else if page = u.idp.fillIn(u.browser, page, u.name); page == nil {
			return u.page.StatusCode, text
		}
	}

	u.c.t.Fatalf("%s: the browser is in a redirect loop at %s", u, u.c.lastPage)
	return 0, ""
}

func isSAML(f dev.Form) bool { return f.Fields["SAMLRequest"] != "" || f.Fields["SAMLResponse"] != "" }

// fetches reports whether the proxy serves a request with the cookies from the original sign-in. A page's
// script or a cookie thief has only those cookies, and never visits the provider.
func (u *user) fetches(route string) bool {
	u.c.t.Helper()
	switch status, _ := u.request(route, u.cookiesExcept(session.RenewalCookie)); status {
	case http.StatusOK:
		return true
	case http.StatusUnauthorized:
		// Omit the expired token. With that token, the proxy would use a shorter timeout for the provider, which
		// is slow on a busy machine.
		return u.served(route, u.cookiesExcept(session.CookieName))
	}
	return u.served(route, u.cookies)
}

func (u *user) cookiesExcept(name string) []*http.Cookie {
	return slices.DeleteFunc(slices.Clone(u.cookies), func(c *http.Cookie) bool { return c.Name == name })
}

func (u *user) served(route string, cookies []*http.Cookie) bool {
	u.c.t.Helper()
	status, _ := u.request(route, cookies)
	return status == http.StatusOK
}

// request sends a GET request as a page's script would, and returns the status and the cookies of the
// response.
func (u *user) request(route string, cookies []*http.Cookie) (int, []*http.Cookie) {
	u.c.t.Helper()
	r, _ := http.NewRequestWithContext(u.c.t.Context(), http.MethodGet, u.address(route).String(), nil)
	r.Header.Set("Accept", "application/json")
	for _, cookie := range cookies {
		r.AddCookie(cookie)
	}

	resp, err := u.browser.Client.Transport.RoundTrip(r)
	if err != nil {
		u.c.t.Fatalf("%s: GET request: %v", u, err)
	}
	defer resp.Body.Close()

	if !slices.Contains([]int{http.StatusOK, http.StatusUnauthorized, http.StatusForbidden}, resp.StatusCode) {
		u.c.t.Fatalf("%s: status = %s, want 200, 401 or 403", u, resp.Status)
	}
	return resp.StatusCode, resp.Cookies()
}

func (u *user) signOut() (status int, text string) {
	u.c.t.Helper()
	r, _ := http.NewRequestWithContext(u.c.t.Context(), http.MethodPost,
		u.c.mesh.In(region).URL(nodetest.EchoHost, "/.iapmesh/sign_out"), nil)
	r.Header.Set("Sec-Fetch-Site", "same-origin")
	r.Header.Set("Accept", "text/html")
	return u.follow(u.browser.Client.Do(r))
}

// connection is an open event stream. The proxy applies the same rules to tunnels and WebSockets when it
// decides to close them.
type connection struct {
	pings chan struct{}
	body  io.Reader
}

func (u *user) connect(route string) *connection {
	u.c.t.Helper()
	id, pings := rand.Text(), make(chan struct{}, 1)
	u.c.streams.Store(id, pings)

	ctx, cancel := context.WithCancel(context.Background())
	u.c.t.Cleanup(cancel)

	r, _ := http.NewRequestWithContext(ctx, http.MethodGet, u.address(route).String()+"?stream="+id, nil)
	r.Header.Set("Accept", "text/event-stream")
	resp, err := u.browser.Client.Do(r)
	if err != nil || resp.StatusCode != http.StatusOK {
		u.c.t.Fatalf("%s: opening an event stream: got %v, %v; want status 200", u, resp, err)
	}
	return &connection{pings, resp.Body}
}

// open reports whether the connection still carries data. A byte may get through while the proxy is closing
// the connection, so check one step after it should have closed.
func (c *connection) open() bool {
	select {
	case c.pings <- struct{}{}:
	default:
	}
	_, err := io.ReadFull(c.body, make([]byte, 1))
	return err == nil
}

// ends reports whether the connection closes without the clock advancing further. It waits, because the
// proxy closes connections in the background.
func (c *connection) ends() bool {
	for began := time.Now(); c.open(); {
		if time.Since(began) > 20*time.Second {
			return false
		}
	}
	return true
}

// awaitClientSecretChecks waits until doctor reports the wanted result for the client secret of each
// provider.
func (c *company) awaitClientSecretChecks(want iapmeshv1.CheckResult) {
	c.t.Helper()
	c.mesh.Eventually("each client secret is "+want.String(), func() bool {
		var resp *iapmeshv1.DiagnoseResponse
		err := c.mesh.Try(func(ctx context.Context, conn grpc.ClientConnInterface, o ...grpc.CallOption) (err error) {
			resp, err = iapmeshv1.NewDoctorServiceClient(conn).Diagnose(ctx, &iapmeshv1.DiagnoseRequest{}, o...)
			return err
		})
		return err == nil && !slices.ContainsFunc(c.servers, func(s *server) bool {
			return !slices.ContainsFunc(resp.Checks, func(check *iapmeshv1.Check) bool {
				return check.Object == "client secret at "+s.name && check.Result == want
			})
		})
	})
}
