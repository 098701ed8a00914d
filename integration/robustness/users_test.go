package robustness_test

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net/http"
	"slices"
	"strings"

	"github.com/go-jose/go-jose/v4"
	"github.com/go-jose/go-jose/v4/jwt"

	"github.com/iapmesh/iapmesh/dev"
	"github.com/iapmesh/iapmesh/dev/app"
	"github.com/iapmesh/iapmesh/node/signin/session"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
)

const (
	signInPath = "/.iapmesh/sign_in?rd=" + openPath
	devicePath = "/.iapmesh/sign_in?step_up=device%3Dlaptops&rd=" + managedPath
)

// browser is one user agent, with its current session.
type browser struct {
	*dev.Browser
	labels     []string // labels that each of the browser's sessions gets
	user       string
	sessionID  string
	session    *credential
	renewal    *credential
	signedInAt *machine
}

func (c *cluster) newBrowser(withDevice bool) *browser {
	b := &browser{Browser: c.mesh.Browser(), labels: []string{fmt.Sprint("browser:", c.model.now)}}
	if withDevice {
		b.Client.Transport.(*http.Transport).TLSClientConfig.Certificates = []tls.Certificate{c.laptop}
		b.labels = append(b.labels, "on:laptop")
	}
	return b
}

// addAccounts adds the users and the laptop to the model.
func (c *cluster) addAccounts() {
	for _, user := range []string{"ana", "bob", "mallory"} {
		c.eventually("liveness", func() error {
			address := c.proxyBeside(c.controls[0]).URL(nodetest.EchoHost, openPath)
			claims, err := c.authenticate(c.t.Context(), c.newBrowser(false), address, user)
			c.subjects[user] = claims.Subject
			return err
		})

		c.model.add(&credential{kind: account, name: c.subjects[user], labels: []string{"account:" + user},
			try: func(ctx context.Context, m *machine) error {
				_, err := c.authenticate(ctx, c.newBrowser(false), m.URL(nodetest.EchoHost, openPath), user)
				return err
			}})
	}

	// The laptop is tested with ana's account, so it cannot be used while she is blocked.
	c.model.add(&credential{kind: device, name: laptop, labels: []string{"laptop", "account:ana"},
		try: func(ctx context.Context, m *machine) error {
			_, err := c.authenticate(ctx, c.newBrowser(true), m.URL(nodetest.EchoHost, devicePath), "ana")
			return err
		}})
}

// authenticate opens an address, signs in, and returns the claims that the application received about the
// user.
func (c *cluster) authenticate(ctx context.Context, b *browser, address, user string) (app.Claims, error) {
	defer b.Client.CloseIdleConnections()
	var claims app.Claims

	email := user + "@example.com"
	resp, err := b.SignIn(ctx, address, email, c.mesh.Password(email))
	if err != nil {
		return claims, err
	}
	body, err := readResponse(resp)
	if err != nil {
		return claims, err
	}

	assertion, err := jwt.ParseSigned(body, []jose.SignatureAlgorithm{jose.ES256})
	if err != nil {
		return claims, fmt.Errorf("the sign-in ended at %s", resp.Request.URL.Path)
	}
	err = assertion.UnsafeClaimsWithoutVerification(&claims)
	return claims, err
}

// readResponse returns the body of a successful response.
func readResponse(resp *http.Response) (string, error) {
	defer resp.Body.Close()
	body, err := io.ReadAll(resp.Body)
	if resp.StatusCode != http.StatusOK {
		return "", fmt.Errorf("%s (%s)", resp.Status, resp.Header.Get("X-Iapmesh-Response"))
	}
	return string(body), err
}

// withHeader returns a function that tries a credential which is sent in a header.
func (c *cluster) withHeader(name, value string) func(context.Context, *machine) error {
	return func(ctx context.Context, m *machine) error {
		req, err := http.NewRequestWithContext(ctx, http.MethodGet, m.URL(nodetest.EchoHost, openPath), nil)
		if err != nil {
			return err
		}
		req.Header.Set("Accept", "application/json")
		req.Header.Set(name, value)

		resp, err := c.client.Do(req)
		if err != nil {
			return err
		}
		if _, err := readResponse(resp); err != nil {
			return err
		}

		c.audit.served(m.id(), resp.Header.Get("X-Request-Id"))
		return nil
	}
}

// startSession signs a user in, and adds copies of the new cookies to the model.
func (c *cluster) startSession(m *machine, b *browser, path, user string) error {
	if !m.up {
		return errNotApplicable
	}

	address := m.URL(nodetest.EchoHost, path)
	claims, err := c.authenticate(c.t.Context(), b, address, user)
	if err != nil {
		return err
	}
	b.user, b.sessionID, b.signedInAt = user, claims.SessionID, m

	// A node that has missed a block lets the user in, but no other node may accept the session.
	inherited := c.model.blocksOf(user)

	add := func(kind credentialKind, cookieName string, labels ...string) *credential {
		cookie, ok := b.Cookie(address, cookieName)
		if !ok {
			c.t.Fatalf("unexpected error: the sign-in set no cookie %s", cookieName)
		}
		return c.model.add(&credential{
			kind: kind, name: fmt.Sprintf("from step %d (%s)", c.model.now, c.model.step),
			labels:      slices.Concat(b.labels, labels, []string{"user:" + user, "session:" + b.sessionID}),
			try:         c.withHeader("Cookie", cookie.String()),
			revocations: slices.Clone(inherited), unspecified: m.stale || !m.mustServe(),
		})
	}
	b.session = add(sessionToken, session.CookieName, "at:"+m.nodeName(), "signed-by:"+m.id())
	b.renewal = add(renewalCookie, session.RenewalCookie, "at:"+m.nodeName())
	return nil
}

func (c *cluster) signIn(args []string) error {
	b := c.newBrowser(false)
	if err := c.startSession(c.machine(args[0]), b, signInPath, args[2]); err != nil {
		return err
	}
	c.browsers[args[1]] = b
	return nil
}

func (c *cluster) stepUp(args []string) error {
	m, b, user := c.machine(args[0]), c.browsers[args[1]], args[2]
	if b == nil || !m.up {
		return errNotApplicable
	}

	if user != b.user { // switching accounts may end the sessions of the previous account
		markUnspecified(c.model.labelled(b.labels[0]))
	}
	return c.startSession(m, b, signInPath+"&step_up=mfa", user)
}

func (c *cluster) showDevice(args []string) error {
	return c.startSession(c.machine(args[0]), c.newBrowser(true), devicePath, args[1])
}

func (c *cluster) signOut(args []string) error {
	m, b := c.machine(args[0]), c.browsers[args[1]]
	if b == nil || !m.up || b.session.revoked() || b.session.try(c.t.Context(), m) != nil {
		return errNotApplicable
	}

	delete(c.browsers, args[1])
	sessions := c.model.labelled(b.labels[0])
	markUnspecified(sessions)

	req, err := http.NewRequestWithContext(c.t.Context(), http.MethodPost,
		m.URL(nodetest.EchoHost, "/.iapmesh/sign_out"), nil)
	c.must(err)
	req.Header.Set("Sec-Fetch-Site", "same-origin")
	resp, err := b.Client.Do(req)
	if err != nil {
		return err
	}
	page, err := readResponse(resp)
	if err != nil || !strings.Contains(page, "signed out") {
		return errors.Join(errors.New("the sign-out was not confirmed"), err)
	}

	c.revokedAt(m, sessions, "")
	return nil
}
