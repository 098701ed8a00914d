package idpclient

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"time"

	"golang.org/x/oauth2"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/fetch"
	"github.com/iapmesh/iapmesh/node/resource"
)

// Check tests whether users can sign in with an identity provider, and returns any problems as sentences for
// an administrator. hosts lists the addresses at which users may reach the sign-in host, including ports; the
// provider needs to accept only one of them as a redirect URI. secret is the client secret, which is tested
// unless it is empty. Check has no side effects, and ctx limits how long it takes.
func Check(ctx context.Context, spec *resource.IdentityProvider, hosts []string, secret string) []string {
	p, err := discover(ctx, spec, "", newProviders(time.Now))
	if err != nil {
		return []string{"users cannot sign in, as far as the leader can tell: " + err.Error()}
	}
	defer p.HTTP.CloseIdleConnections()

	if p.SAML != nil {
		return checkSAML(spec, p.SAML, time.Now())
	}

	warnings := p.checkDocument(spec)
	if len(warnings) == 0 && p.Keys != nil { // an HS256-only provider has no keys, and already has a warning
		if err := p.Keys.Fetch(ctx); err != nil {
			warnings = append(warnings, "users cannot sign in: its keys: "+err.Error())
		}
	}
	if strings.Contains(p.Issuer, anyTenant) {
		warnings = append(warnings, "users of every tenant can sign in: to allow only specific tenants, create "+
			"one IdentityProvider per tenant, with the tenant's own issuer")
	}

	warning, redirectURI := p.checkSignInPage(ctx, hosts)
	if warning != "" {
		warnings = append(warnings, warning)
	}

	if secret == "" {
		return warnings
	}
	// A dummy code is enough to test the secret, because providers authenticate the client first.
	_, err = p.tokens(ctx, secret, grant{"check", redirectURI, oauth2.GenerateVerifier()})
	if e, answered := errors.AsType[*tokenError](err); answered && e.wrongClient() {
		warnings = append(warnings, "users cannot sign in: "+e.Error()+": check oidc.client_id and the secret "+
			spec.OIDC.ClientSecret.Secret)
	}
	return warnings
}

// checkDocument compares what the mesh needs with what the provider's discovery document offers.
func (p *Provider) checkDocument(spec *resource.IdentityProvider) (warnings []string) {
	d := p.doc
	if d == nil {
		return nil
	}

	offersNone := func(offered []string, needed ...string) bool {
		return len(offered) > 0 &&
			!slices.ContainsFunc(offered, func(o string) bool { return slices.Contains(needed, o) })
	}
	warn := func(format string, offered []string) {
		warnings = append(warnings, fmt.Sprintf(format, fmt.Sprintf("%.200q", strings.Join(offered, ", "))))
	}

	if offersNone(d.Algorithms, p.algorithms...) {
		warn("users cannot sign in: it signs ID tokens only with %s: choose a signing key (RSA, ECDSA or Ed25519) "+
			"at the provider", d.Algorithms)
	}
	if offersNone(d.Responses, "code") {
		warn("users cannot sign in: it supports only the response types %s: enable the authorization code flow",
			d.Responses)
	}
	if spec.OIDC.ClientSecret.Secret != "" &&
		offersNone(d.AuthMethods, "client_secret_basic", "client_secret_post") {
		warn("users cannot sign in: it authenticates clients only by %s: allow client_secret_basic or "+
			"client_secret_post", d.AuthMethods)
	}
	if spec.OIDC.AccessType == resource.AccessOffline && offersNone(d.Grants, "refresh_token") {
		warn("oidc.access_type: the provider does not support refresh tokens, only the grant types %s", d.Grants)
	}
	return warnings
}

// checkSignInPage tries each host's redirect URI until the provider accepts one, and returns that URI along
// with any warning.
func (p *Provider) checkSignInPage(ctx context.Context, hosts []string) (warning, redirectURI string) {
	for _, host := range hosts {
		redirectURI = "https://" + host + PathCallback
		a, err := p.Online().askSignInPage(ctx, redirectURI)
		if err != nil {
			return "its sign-in page is not responding: " + fetch.WithoutAddress(err).Error(), redirectURI
		}
		if !a.refused {
			return p.signInFault(a.code), redirectURI
		}
	}
	if len(hosts) == 0 {
		return "", ""
	}
	return "the provider rejects the redirect URI https://" + hosts[0] + PathCallback +
		": register it with the provider, and check oidc.client_id", redirectURI
}

// signInFault explains an OAuth error code from the authorization endpoint. It returns "" if the error does
// not prevent users from signing in.
func (p *Provider) signInFault(code string) string {
	switch code {
	case "invalid_scope":
		return fmt.Sprintf("users cannot sign in: it rejects one of the scopes %q: allow the scope for the "+
			"client, or set oidc.scopes", p.Online().oauth("", "").Scopes)
	case "unauthorized_client", "unsupported_response_type", "invalid_client":
		return "users cannot sign in: its sign-in page returns " + code + ": allow the authorization code flow " +
			"for the client"
	}
	return ""
}

// signInAnswer is a provider's response to an authorization request made without a browser. If neither
// refused nor returns is set, the response does not show whether the redirect URI is registered.
type signInAnswer struct {
	refused bool
	returns bool   // the provider redirected to the redirect URI
	code    string // the OAuth error in the redirect; normally login_required
	status  int
	date    time.Time // from the Date header; zero if missing
}

// askSignInPage sends an authorization request with the given redirect URI. It does not follow redirects.
func (p *Provider) askSignInPage(ctx context.Context, address string) (a signInAnswer, err error) {
	verifier := oauth2.GenerateVerifier()
	to := p.oauth("", address).AuthCodeURL("check", oauth2.S256ChallengeOption(verifier),
		oauth2.SetAuthURLParam("prompt", "none"), oauth2.SetAuthURLParam("nonce", verifier))
	r, err := http.NewRequestWithContext(ctx, http.MethodGet, to, http.NoBody)
	if err != nil {
		return a, fault.New(fault.Unavailable, "authorization_endpoint: not a valid URL")
	}

	client := *p.HTTP
	client.CheckRedirect = func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse }
	answer, err := client.Do(r)
	if err != nil {
		return a, err
	}
	defer answer.Body.Close()

	a.status = answer.StatusCode
	a.date, _ = http.ParseTime(answer.Header.Get("Date"))
	switch a.status {
	case http.StatusBadRequest, http.StatusUnauthorized, http.StatusForbidden:
		a.refused = true
	// Entra ID reports the error in a page (https://learn.microsoft.com/troubleshoot/entra/entra-id).
	case http.StatusOK:
		page, err := io.ReadAll(answer.Body)
		a.refused = err == nil && bytes.Contains(page, []byte("AADSTS50011"))
	default:
		if at, err := url.Parse(answer.Header.Get("Location")); err == nil {
			a.refused = at.Path == "/signin/oauth/error" // Google redirects to an error page
			a.returns, a.code = at.Scheme+"://"+at.Host+at.Path == address, at.Query().Get("error")
		}
	}
	return a, nil
}
