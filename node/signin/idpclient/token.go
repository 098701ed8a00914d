package idpclient

import (
	"cmp"
	"context"
	"encoding/base64"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"slices"
	"strings"

	"github.com/coreos/go-oidc/v3/oidc"
	"golang.org/x/oauth2"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/fetch"
	"github.com/iapmesh/iapmesh/node/signin/signins"
)

// ErrOfflineAccess means that the user is not allowed the offline access that the attempt requested. They may
// still sign in without it.
var ErrOfflineAccess = errors.New("offline access is not allowed")

// tokenError is a token endpoint response that contains no tokens.
type tokenError struct {
	status      int
	code        string // RFC 6749 §5.2 error code; empty for other responses, such as a firewall's page
	description string // with the request's secrets redacted
	// before is set if the provider had just rejected the client with the other authentication method. That
	// request may have used up the code.
	before *tokenError
	inBody bool // the request used client_secret_post
}

func (e *tokenError) Error() string {
	if e.code == "" {
		return fmt.Sprintf("its token endpoint answers %d without an OAuth error", e.status)
	}
	if e.description == "" {
		return "its token endpoint answers " + e.code
	}
	return fmt.Sprintf("its token endpoint answers %s (%.300s)", e.code, e.description)
}

// newTokenError converts an error response and redacts secrets from it, because providers may echo the
// request.
func newTokenError(answer *oauth2.RetrieveError, secrets ...string) *tokenError {
	e := &tokenError{status: answer.Response.StatusCode, code: answer.ErrorCode,
		description: answer.ErrorDescription}
	for _, secret := range secrets {
		if secret != "" {
			hide := strings.NewReplacer(secret, "…", url.QueryEscape(secret), "…")
			e.code, e.description = hide.Replace(e.code), hide.Replace(e.description)
		}
	}
	if e.code == http.StatusText(e.status) { // generic text from a web framework or gateway, not an OAuth error
		e.code = ""
	} else if e.code != "" {
		e.code = cmp.Or(Plain(e.code, 64), "error")
	}
	e.description = strings.Join(strings.FieldsFunc(e.description, unprintable), " ")
	return e
}

// wrongClient reports whether the provider rejected the client ID, the client secret or the authentication
// method.
func (e *tokenError) wrongClient() bool {
	if e.status == http.StatusTooManyRequests {
		return false
	}

	switch e.code {
	case "invalid_client", "incorrect_client_credentials": // the second code is GitHub's
		return true
	case "unauthorized_client": // sent by Keycloak
		return e.status == http.StatusUnauthorized
	case "access_denied": // sent by Auth0
		return e.status == http.StatusUnauthorized && e.description == "Unauthorized"
	}
	return false
}

// refuses reports whether the provider has refused this user. Every OAuth error counts as a refusal, unless
// it concerns the client or is temporary, because applying a wrong client secret must not sign everyone out.
func (e *tokenError) refuses() bool {
	others := []string{"", "unauthorized_client", "invalid_scope", "server_error", "temporarily_unavailable"}
	return !e.wrongClient() && !e.transient() && !slices.Contains(others, e.code)
}

// AffectsAllUsers reports whether the error concerns the client, or means that the provider or its gateway is
// unavailable. Package signins does not attribute such an error to the user's account.
func (e *tokenError) AffectsAllUsers() bool {
	unavailable := []int{http.StatusBadGateway, http.StatusServiceUnavailable, http.StatusGatewayTimeout}
	return e.wrongClient() || slices.Contains(unavailable, e.status)
}

func (e *tokenError) transient() bool {
	return e.status >= http.StatusInternalServerError || e.status == http.StatusTooManyRequests
}

// grant is an authorization code or a refresh token, to be exchanged for tokens.
type grant struct {
	value    string
	redirect string // the code's redirect URI
	verifier string // the code's PKCE verifier; empty for a refresh token
}

// tokens redeems a grant at the token endpoint. Its error is a *tokenError or signins.ErrNoAnswer.
//
// A provider may advertise two client authentication methods, but accept only the method that each client was
// registered with. If the client is rejected, the grant is still unused, so tokens retries with the other
// method.
func (p *Provider) tokens(ctx context.Context, secret string, g grant) (*oauth2.Token, error) {
	inBody := p.secretInBody.Load()
	tokens, err := p.askTokens(ctx, secret, g, inBody)
	if first, ok := errors.AsType[*tokenError](err); !ok || !first.wrongClient() || !p.eitherMethod {
		return tokens, err
	}
	tokens, retryErr := p.askTokens(ctx, secret, g, !inBody)
	second, answered := errors.AsType[*tokenError](retryErr)
	// invalid_request and 401 may just mean that the second method is wrong too, so return the first error.
	if retryErr != nil && (!answered || !second.refuses() || second.code == "invalid_request" ||
		second.status == http.StatusUnauthorized) {
		return nil, err
	}
	p.secretInBody.Store(!inBody)
	if answered {
		second.before, _ = errors.AsType[*tokenError](err)
	}
	return tokens, retryErr
}

func (p *Provider) askTokens(
	ctx context.Context, secret string, g grant, inBody bool,
) (tokens *oauth2.Token, err error) {
	ctx = oidc.ClientContext(ctx, p.HTTP)
	config := p.oauth(secret, g.redirect)
	// Without an explicit style, x/oauth2 retries after any error.
	config.Endpoint.AuthStyle = oauth2.AuthStyleInHeader
	if inBody {
		config.Endpoint.AuthStyle = oauth2.AuthStyleInParams
	}

	if g.verifier == "" {
		tokens, err = config.TokenSource(ctx, &oauth2.Token{RefreshToken: g.value}).Token()
	} else {
		tokens, err = config.Exchange(ctx, g.value, oauth2.VerifierOption(g.verifier))
	}

	if answer, ok := errors.AsType[*oauth2.RetrieveError](err); ok {
		basic := base64.StdEncoding.EncodeToString(
			[]byte(url.QueryEscape(config.ClientID) + ":" + url.QueryEscape(secret)))
		secrets := []string{basic, secret, g.verifier}
		if len(g.value) >= minSecretGrant {
			secrets = append(secrets, g.value)
		}
		e := newTokenError(answer, secrets...)
		e.inBody = inBody
		return nil, e
	}

	if _, ok := errors.AsType[*url.Error](err); ok {
		return nil, fmt.Errorf("%w: %w", signins.ErrNoAnswer, fetch.WithoutAddress(err))
	}
	if err != nil { // for example, an HTML page with status 200
		return nil, &tokenError{status: http.StatusOK}
	}
	return tokens, nil
}

// minSecretGrant is the minimum length of a grant that is redacted in errors. A shorter value is not a
// secret, and could match part of any word.
const minSecretGrant = 8

// codeError returns the error for a failed exchange of an authorization code.
func (p *Provider) codeError(a Attempt, err error) error {
	e, answered := errors.AsType[*tokenError](err)
	switch {
	case !answered || e.transient() || e.code == "":
		return fault.New(fault.Unavailable, "provider %s: exchange the code: %w", p.Name, err)
	case e.wrongClient():
		return fault.New(fault.Unauthenticated, "provider %s: it rejected the code: %w: check oidc.client_id and "+
			"oidc.client_secret", p.Name, err)
	case e.before != nil:
		return fault.New(fault.Unauthenticated, "provider %s: it refused the client (%s), and then the code: %w: "+
			"if this happens again, check oidc.client_id and oidc.client_secret", p.Name, e.before.code, err)
	case a.Offline && (e.code == "not_allowed" || e.code == "invalid_scope"): // not_allowed is sent by Keycloak
		return fault.New(fault.Unauthenticated, "provider %s: %w: %w", p.Name, ErrOfflineAccess, err)
	}
	return fault.New(fault.Unauthenticated, "provider %s: it rejected the code: %w", p.Name, err)
}
