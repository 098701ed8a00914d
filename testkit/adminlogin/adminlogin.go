// Package adminlogin runs the steps of "iapmesh admin login" individually against a test mesh, so that tests
// can interleave other events. It hard-codes the wire format, so that a change to the format fails the tests.
package adminlogin

import (
	"cmp"
	"context"
	"crypto/ed25519"
	"crypto/x509"
	"encoding/base64"
	"encoding/json"
	"encoding/pem"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"regexp"
	"strings"

	"github.com/iapmesh/iapmesh/cluster/profile"
	"github.com/iapmesh/iapmesh/dev"
	"github.com/iapmesh/iapmesh/internal/derive"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
)

// Command is the login command that a profile suggests when its session has ended.
const Command = "iapmesh admin login " + nodetest.ConsoleHost

// Login simulates one run of "iapmesh admin login", with its own key.
type Login struct {
	Browser *dev.Browser
	At      *nodetest.Region // the region whose console is used

	mesh *nodetest.Mesh
	key  ed25519.PrivateKey
}

// New starts a login with a new browser.
func New(mesh *nodetest.Mesh, at *nodetest.Region) *Login {
	return &Login{Browser: mesh.Browser(), At: at, mesh: mesh,
		key: ed25519.NewKeyFromSeed(derive.Random(ed25519.SeedSize))}
}

// URL returns the login URL that the --no-browser flag prints.
func (l *Login) URL() string {
	return l.At.Console("/cli/login?key=" + keyring.AdminID(l.key.Public().(ed25519.PublicKey)))
}

// Person runs the complete login for a user.
func (l *Login) Person(ctx context.Context, user string) (*profile.Profile, error) {
	code, err := l.Code(ctx, user)
	if err != nil {
		return nil, err
	}
	return l.Redeem(ctx, url.Values{"code": {code}})
}

// Service exchanges a platform's token for a profile.
func (l *Login) Service(ctx context.Context, name, token string) (*profile.Profile, error) {
	return l.Redeem(ctx, url.Values{"service": {name}, "token": {token}})
}

var shownCode = regexp.MustCompile(`<code id="copy">([^<]+)</code>`)

// Code signs in as user, and returns the code that the user would paste into the CLI.
func (l *Login) Code(ctx context.Context, user string) (string, error) {
	page, err := l.Confirm(ctx, l.URL(), user)
	if err != nil {
		return "", err
	}

	match := shownCode.FindStringSubmatch(page)
	if match == nil {
		return "", fmt.Errorf("the page has no code: %s", page)
	}
	return match[1], nil
}

// Confirm opens address, signs in, submits the confirmation form, and returns the final page. If there is no
// such form, the error includes the page's content.
func (l *Login) Confirm(ctx context.Context, address, user string) (string, error) {
	page, err := l.Browser.SignIn(ctx, address, user, l.mesh.Password(user))
	if err != nil {
		return "", err
	}
	defer page.Body.Close()

	forms, err := dev.Forms(page)
	if err != nil {
		return "", err
	}
	if len(forms) != 1 {
		return "", fmt.Errorf("no confirmation: %s: %s", page.Status, content(page))
	}

	page, err = l.Browser.Submit(ctx, page, forms[0], nil)
	if err != nil {
		return "", err
	}
	defer page.Body.Close()
	return content(page), nil
}

// content returns a response's body, skipping everything up to the first <h1>.
func content(resp *http.Response) string {
	body, _ := io.ReadAll(resp.Body) // on error, the test fails because text is missing
	before, after, _ := strings.Cut(string(body), "<h1>")
	return cmp.Or(after, before)
}

// Redeem posts a form with the login's CSR, and returns the profile.
func (l *Login) Redeem(ctx context.Context, form url.Values) (*profile.Profile, error) {
	form.Set("csr", base64.RawURLEncoding.EncodeToString(must.Get(keyring.NewCSR(l.key))))
	req := must.Get(http.NewRequestWithContext(ctx, http.MethodPost, l.At.Console("/cli/profile"),
		strings.NewReader(form.Encode())))
	req.Header.Set("Content-Type", "application/x-www-form-urlencoded")

	resp, err := l.Browser.Client.Do(req)
	if err != nil {
		return nil, err
	}
	defer resp.Body.Close()
	if resp.StatusCode != http.StatusOK {
		return nil, fmt.Errorf("%s: %s", resp.Status, content(resp))
	}

	var grant struct {
		Session      string   `json:"session"`
		Subject      string   `json:"subject"`
		Mesh         string   `json:"mesh"`
		TrustDomain  string   `json:"trust_domain"`
		ControlNodes []string `json:"control_nodes"`
		Roots        [][]byte `json:"roots"`
		Certificate  []byte   `json:"certificate"`
	}
	if err := json.NewDecoder(resp.Body).Decode(&grant); err != nil {
		return nil, err
	}

	key := pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: must.Get(x509.MarshalPKCS8PrivateKey(l.key))})
	return &profile.Profile{
		Name: grant.Subject, Mesh: grant.Mesh, TrustDomain: grant.TrustDomain, ControlNodes: grant.ControlNodes,
		Roots: profile.CertificatePEM(grant.Roots...), Certificate: profile.CertificatePEM(grant.Certificate),
		Key: string(key), Session: &profile.Session{ID: grant.Session, Login: Command}, Clock: l.mesh.Now,
	}, nil
}
