package auditscenario_test

import (
	"cmp"
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/base64"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"path"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/dev"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
)

const laptop = "laptops/C02XK1"

// client is a browser or a program that uses one proxy.
type client struct {
	person
	s       *scenario
	at      *site
	from    string
	browser *dev.Browser

	session, device string
	token, key      string // set if the client is a service
}

// userOf returns a user of the development identity provider, which derives the subject from the address.
func userOf(email string) person {
	sum := sha256.Sum256([]byte("iapmesh development user " + email))
	return person{fmt.Sprintf("dev/u%x", sum[:8]), email}
}

func (s *scenario) browser(from string, device *tls.Certificate) *dev.Browser {
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(s.mesh.CertPEM())
	b := dev.NewBrowser(dev.Config{CA: roots, Dial: dialerFrom(from).DialContext, NoHTTP2: true})
	s.t.Cleanup(b.Client.CloseIdleConnections)

	transport := b.Client.Transport.(*http.Transport)
	transport.TLSHandshakeTimeout = nodetest.Patience
	if device != nil {
		transport.TLSClientConfig.Certificates = []tls.Certificate{*device}
	}
	return b
}

func (s *scenario) anonymous(at *site, from string) *client {
	return &client{s: s, at: at, from: from, browser: s.browser(from, nil)}
}

// entry completes e with the facts that all of the client's requests share.
func (c *client) entry(e entry) entry {
	e.node, e.by, e.from, e.session, e.device = c.at, c.person, c.from, c.session, c.device
	e.keys = []string{c.at.key}
	if c.key != "" {
		e.keys = append(e.keys, c.key)
	}
	return e
}

// response is an HTTP response with its body and the time span of the request.
type response struct {
	*http.Response
	body   string
	during period
}

func (r response) id() string { return r.Header.Get("X-Request-Id") }

// expect runs an HTTP exchange, retries it while the proxy is too slow to serve it, and fails the test if
// the final status is not the expected one.
func (c *client) expect(status int, what string, exchange func() (*http.Response, error)) (r response) {
	c.s.t.Helper()
	r.during = c.s.attempt(what, func() (err error) {
		if r.Response, err = exchange(); err != nil {
			return err
		}
		defer r.Body.Close()

		if isSlow(r.Request.URL.Path) && r.StatusCode == status {
			c.s.gotHeader <- struct{}{}
		}
		body, err := io.ReadAll(r.Body)
		r.body = string(body)
		if r.StatusCode > http.StatusInternalServerError {
			return fmt.Errorf("%s: %s", r.Status, r.Header.Get("X-Iapmesh-Response"))
		}
		return err
	})

	if r.StatusCode != status {
		_, text, _ := strings.Cut(r.body, "<h1>")
		c.s.t.Fatalf("%s: got %s, want %d: %.500s", what, r.Status, status, cmp.Or(text, r.body))
	}
	return r
}

// send makes a GET request, or a POST request if form is not empty. It adds no expected entry.
func (c *client) send(status int, url, accept, form string) response {
	c.s.t.Helper()
	method := http.MethodGet
	if form != "" {
		method = http.MethodPost
	}

	return c.expect(status, fmt.Sprintf("%s %.80s", method, url), func() (*http.Response, error) {
		req := must.Get(http.NewRequest(method, url, strings.NewReader(form)))
		req.Header.Set("Accept", accept)
		req.Header.Set("Sec-Fetch-Mode", "cors") // not a navigation, which is redirected to the sign-in page
		if form != "" {
			req.Header.Set("Content-Type", "application/x-www-form-urlencoded")
			req.Header.Set("Sec-Fetch-Site", "same-origin")
			req.Header.Set("Origin", "https://"+req.URL.Host)
		}
		if c.token != "" {
			req.Header.Set("Authorization", "Bearer "+c.token)
		}
		return c.browser.Client.Do(req)
	})
}

// routeOf returns the route for a path: each route serves the path with its name.
func routeOf(path string) string { return strings.Split(path, "/")[1] }

// gets requests a path that the client is allowed to access, and adds the expected entries.
func (c *client) gets(path string, status int) {
	c.s.t.Helper()
	c.listRequest(path, audit.Allow, c.send(status, c.at.URL(nodetest.EchoHost, path), "*/*", ""))
}

// isDenied requests a path that the client is not allowed to access, and adds the expected entries.
func (c *client) isDenied(path string, status int) {
	c.s.t.Helper()
	c.listRequest(path, audit.Deny, c.send(status, c.at.URL(nodetest.EchoHost, path), "text/html", ""))
}

func (c *client) listRequest(path, decision string, r response) {
	e := c.entry(entry{kind: audit.KindDecision, request: r.id(), route: routeOf(path), path: path,
		decision: decision, status: r.StatusCode, size: int64(len(r.body)),
		rateLimited: r.StatusCode == http.StatusTooManyRequests})
	c.s.add(e)

	e.kind, e.decision, e.rateLimited = audit.KindOutcome, "", false
	if !isSlow(path) {
		e.quantity = atMostOne
	}
	c.s.add(e)
}

// navigate opens a page in a new browser, and signs in.
func (c *client) navigate(status int, url string, device *tls.Certificate) response {
	c.s.t.Helper()
	return c.expect(status, c.email+" signs in", func() (*http.Response, error) {
		c.browser = c.s.browser(c.from, device)
		return c.browser.SignIn(c.s.t.Context(), url, c.email, c.s.mesh.Password(c.email))
	})
}

// listRedirect adds the expected entry for a redirect to the sign-in page. The proxy counts such redirects,
// but not as refusals.
func (c *client) listRedirect(route string) {
	c.s.add(entry{kind: audit.KindRefusals, node: c.at, from: c.from, route: route})
}

// signIn signs a user in by opening a path.
func (s *scenario) signIn(email string, at *site, from, path string, device *tls.Certificate) *client {
	s.t.Helper()
	c := &client{person: userOf(email), s: s, at: at, from: from}
	r := c.navigate(http.StatusOK, at.URL(nodetest.EchoHost, path), device)

	cookie, _ := c.browser.Cookie(at.URL(nodetest.EchoHost, "/"), "__Host-iapmesh_session")
	var claims struct{ SID string }
	payload := must.Get(base64.RawURLEncoding.DecodeString(strings.Split(cookie.Value, ".")[1]))
	must.Do(s.t, json.Unmarshal(payload, &claims))
	c.session = claims.SID
	if device != nil {
		c.device = laptop
	}

	// A sign-in is recorded twice: on the sign-in host, and on the application's host.
	c.listRedirect(routeOf(path))
	s.add(c.entry(entry{kind: audit.KindSignIn, during: r.during, times: 2, decision: audit.Allow}))
	s.add(entry{kind: audit.KindGroups, by: c.person, session: c.session, device: c.device})
	c.listRequest(path, audit.Allow, r)

	s.mesh.Eventually("the leader lists the new session", func() bool {
		var known iapmeshv1.ListSessionsResponse
		s.owner.reads(entry{},
			call(iapmeshv1.SessionServiceClient.ListSessions, &iapmeshv1.ListSessionsRequest{}, &known))
		return slices.ContainsFunc(known.Sessions,
			func(other *iapmeshv1.SessionStatus) bool { return other.SessionId == c.session })
	})
	return c
}

// signsOut ends the client's session.
func (c *client) signsOut() {
	c.s.t.Helper()
	r := c.send(http.StatusOK, c.at.URL(nodetest.EchoHost, "/.iapmesh/sign_out"), "text/html", "-")
	c.s.add(c.entry(entry{kind: audit.KindSignOut, during: r.during, decision: audit.Allow}))
	c.s.add(entry{kind: audit.KindRevocation, action: "revoke.session", by: person{subject: "node/" + c.at.id},
		from: c.at.from, target: c.person, session: c.session})
}

// browses makes short, long, failed, denied and rate-limited requests.
func (c *client) browses() {
	c.gets("/files/report", http.StatusOK)
	c.gets("/files/failure", http.StatusInternalServerError)
	c.gets("/files/slow/download", http.StatusOK)
	c.gets("/files/slow/failure", http.StatusInternalServerError)
	c.isDenied("/api/builds", http.StatusForbidden)

	c.gets("/limited/first", http.StatusOK)
	c.isDenied("/limited/second", http.StatusTooManyRequests)
}

// requestAccess takes access requests through every outcome: refused, withdrawn by the requester, and
// approved and then withdrawn by an owner.
func (s *scenario) requestAccess(requester, approver *client) {
	step := func(by *client, action, url, form string) (page string) {
		r := by.send(http.StatusOK, by.at.URL(nodetest.SignInHost, url), "text/html", form)
		s.add(entry{kind: audit.KindAdmin, action: action, during: r.during, request: path.Base(r.Request.URL.Path),
			by: by.person, target: requester.person, from: by.from, session: by.session,
			keys: []string{by.at.key}, change: true})

		// The next step may use the other proxy.
		s.mesh.AwaitRollout(&iapmeshv1.Rollout{Revision: s.mesh.Status().Revision})
		return r.Request.URL.Path
	}
	ask := func() string {
		return step(requester, "access.request", "/.iapmesh/access/oncall", "reason=outage&duration=1h")
	}

	requester.isDenied("/oncall/before", http.StatusForbidden)
	step(approver, "access.refuse", ask(), "answer=refuse")
	step(requester, "access.withdraw", ask(), "answer=withdraw")

	request := ask()
	step(approver, "access.approve", request, "answer=approve")
	requester.gets("/oncall/during", http.StatusOK)

	id := path.Base(request)
	s.owner.does(entry{kind: audit.KindAdmin, action: "access.withdraw", request: id, target: requester.person},
		call(iapmeshv1.MembershipServiceClient.DeleteMembership, &iapmeshv1.DeleteMembershipRequest{Id: id}))
}

// blockAndUnblock blocks a user, who then tries to sign in. An owner lifts the block in the console.
func (s *scenario) blockAndUnblock(email, from string) {
	c := s.signIn(email, s.home, from, "/files/start", nil)
	s.owner.does(entry{kind: audit.KindRevocation, action: "revoke.session", target: c.person,
		session: c.session},
		call(iapmeshv1.RevocationServiceClient.Revoke,
			&iapmeshv1.RevokeRequest{Target: iapmeshv1.RevokeTarget_REVOKE_TARGET_SESSION, Value: c.session}))
	s.owner.does(entry{kind: audit.KindRevocation, action: "revoke.user", target: c.person},
		call(iapmeshv1.RevocationServiceClient.Revoke, &iapmeshv1.RevokeRequest{
			Target: iapmeshv1.RevokeTarget_REVOKE_TARGET_USER, Value: c.subject, Block: true,
		}))

	c.replayStolenCookies()

	c.session = ""
	r := c.navigate(http.StatusForbidden, s.home.URL(nodetest.EchoHost, "/files/blocked"), nil)
	c.listRedirect("files")
	s.add(c.entry(entry{kind: audit.KindSignIn, during: r.during, decision: audit.Deny}))

	owner := s.signInToConsole("ana@example.com", fromBrowser)
	r = owner.send(http.StatusOK, s.home.Console("/sessions"), "text/html", "do=unblock&value="+c.subject)
	s.add(entry{kind: audit.KindAdmin, action: "revocation.lift", during: r.during, by: owner.person,
		from: owner.from, target: c.person, change: true})
}

// useAndBlockLaptop signs a user in on a managed device, which is then blocked and unblocked.
func (s *scenario) useAndBlockLaptop(email, from string) {
	certificate := must.Get(s.laptops.Issue(x509.Certificate{Subject: pkix.Name{CommonName: path.Base(laptop)}}))
	c := s.signIn(email, s.home, from, "/managed/start", &certificate)
	c.gets("/managed/slow/download", http.StatusOK)

	s.owner.does(entry{kind: audit.KindRevocation, action: "revoke.device", device: laptop},
		call(iapmeshv1.RevocationServiceClient.Revoke, &iapmeshv1.RevokeRequest{
			Target: iapmeshv1.RevokeTarget_REVOKE_TARGET_DEVICE, Value: laptop, Block: true,
		}))
	s.owner.does(entry{kind: audit.KindAdmin, action: "revocation.lift", device: laptop},
		call(iapmeshv1.RevocationServiceClient.LiftRevocation, &iapmeshv1.LiftRevocationRequest{
			Kind: iapmeshv1.RevocationKind_REVOCATION_KIND_DEVICE, Value: strings.ToLower(laptop),
		}))
}

// replayStolenCookies sends the cookies of a revoked session from an attacker's address. The proxy records
// the first requests individually and counts the rest.
func (c *client) replayStolenCookies() {
	thief := *c
	thief.from, thief.browser = fromThief, c.s.browser(fromThief, nil)
	thief.browser.Client.Jar = c.browser.Client.Jar
	thief.browser.Client.CheckRedirect = func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse }
	url := c.at.URL(nodetest.EchoHost, "/files/stolen")

	const scripted = 15
	during := timed(func() {
		thief.expect(http.StatusFound, "the thief opens a page", func() (*http.Response, error) {
			req := must.Get(http.NewRequest(http.MethodGet, url, nil))
			req.Header.Set("Accept", "text/html")
			return thief.browser.Client.Do(req)
		})
		for range scripted {
			thief.send(http.StatusUnauthorized, url, "application/json", "")
		}
	})
	c.s.add(thief.entry(entry{kind: audit.KindDecision, countedAs: audit.KindRefusals, during: during,
		times: 1 + scripted, route: "files", path: "/files/stolen", decision: audit.Deny}))
}

// outlivesRevokedProxy checks that a session from a revoked proxy is still listed while it works, although
// it can no longer be renewed. It then revokes the session.
func (c *client) outlivesRevokedProxy() {
	c.gets("/files/still-open", http.StatusOK)

	var listed iapmeshv1.ListSessionsResponse
	c.s.owner.reads(entry{},
		call(iapmeshv1.SessionServiceClient.ListSessions, &iapmeshv1.ListSessionsRequest{Name: c.session}, &listed))
	if len(listed.Sessions) != 1 || !listed.Sessions[0].NotRenewable {
		c.s.t.Errorf("sessions = %v, want %s as not renewable", listed.Sessions, c.session)
	}

	c.s.owner.does(entry{kind: audit.KindRevocation, action: "revoke.session", target: c.person,
		session: c.session},
		call(iapmeshv1.RevocationServiceClient.Revoke,
			&iapmeshv1.RevokeRequest{Target: iapmeshv1.RevokeTarget_REVOKE_TARGET_SESSION, Value: c.session}))
}
