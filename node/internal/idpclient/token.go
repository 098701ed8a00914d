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
	"github.com/iapmesh/iapmesh/node/signins"
)

// ErrOfflineAccess says that a user may not have the offline access that the attempt asked for. They may
// still sign in without it.
var ErrOfflineAccess = errors.New("offline access is not allowed")

// tokenError is an answer of the token endpoint that has no tokens.
type tokenError struct {
	status      int
	code        string // of RFC 6749 §5.2; empty if the answer is no OAuth error, such as a firewall's page
	description string // without the secrets of the request
	// The provider refused the client just before, with the other method of authentication. That may have used
	// up the code.
	before *tokenError
	inBody bool // the method of authentication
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

// newTokenError reads an answer. Providers may repeat the secrets of the request in it.
func newTokenError(answer *oauth2.RetrieveError, secrets ...string) *tokenError {
	e := &tokenError{status: answer.Response.StatusCode, code: answer.ErrorCode,
		description: answer.ErrorDescription}
	for _, secret := range secrets {
		if secret != "" {
			hide := strings.NewReplacer(secret, "…", url.QueryEscape(secret), "…")
			e.code, e.description = hide.Replace(e.code), hide.Replace(e.description)
		}
	}
	if e.code == http.StatusText(e.status) { // web frameworks and gateways write this
		e.code = ""
	} else if e.code != "" {
		e.code = cmp.Or(Plain(e.code, 64), "error")
	}
	e.description = strings.Join(strings.FieldsFunc(e.description, unprintable), " ")
	return e
}

// wrongClient reports whether the provider does not accept our client ID, our secret, or how we sent them.
func (e *tokenError) wrongClient() bool {
	if e.status == http.StatusTooManyRequests {
		return false
	}

	switch e.code {
	case "invalid_client", "incorrect_client_credentials": // the second is GitHub's
		return true
	case "unauthorized_client": // Keycloak's
		return e.status == http.StatusUnauthorized
	case "access_denied": // Auth0's
		return e.status == http.StatusUnauthorized && e.description == "Unauthorized"
	}
	return false
}

// refuses reports whether the provider says no to this user. Every OAuth error does, unless it is about our
// client or a passing fault: a wrong secret in an apply must not sign everybody out.
func (e *tokenError) refuses() bool {
	others := []string{"", "unauthorized_client", "invalid_scope", "server_error", "temporarily_unavailable"}
	return !e.wrongClient() && !e.passing() && !slices.Contains(others, e.code)
}

func (e *tokenError) passing() bool {
	return e.status >= http.StatusInternalServerError || e.status == http.StatusTooManyRequests
}

// grant is what is changed into tokens: a code or a refresh token.
type grant struct {
	value    string
	redirect string // of a code
	verifier string // of a code; empty for a refresh token
}

// tokens asks the token endpoint. Its error is a *tokenError, or signins.ErrNoAnswer.
//
// A provider may list two methods of client authentication, and hold each client to the one that it was
// registered with. So the other one is tried after the client was refused: then the grant is still unused.
func (p *Provider) tokens(ctx context.Context, secret string, g grant) (*oauth2.Token, error) {
	inBody := p.secretInBody.Load()
	tokens, err := p.askTokens(ctx, secret, g, inBody)
	if first, ok := errors.AsType[*tokenError](err); !ok || !first.wrongClient() || !p.eitherMethod {
		return tokens, err
	}
	tokens, again := p.askTokens(ctx, secret, g, !inBody)
	second, answered := errors.AsType[*tokenError](again)
	// invalid_request and 401 may only say that this method is wrong, too.
	if again != nil && (!answered || !second.refuses() || second.code == "invalid_request" ||
		second.status == http.StatusUnauthorized) {
		return nil, err
	}
	p.secretInBody.Store(!inBody)
	if answered {
		second.before, _ = errors.AsType[*tokenError](err)
	}
	return tokens, again
}

func (p *Provider) askTokens(
	ctx context.Context, secret string, g grant, inBody bool,
) (tokens *oauth2.Token, err error) {
	ctx = oidc.ClientContext(ctx, p.HTTP)
	config := p.oauth(secret, g.redirect)
	config.Endpoint.AuthStyle = oauth2.AuthStyleInHeader // or x/oauth2 would try again after any error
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
	if err != nil { // such as a page with status 200
		return nil, &tokenError{status: http.StatusOK}
	}
	return tokens, nil
}

// minSecretGrant is the length from which a grant is hidden in errors: a shorter one is no secret, and may
// occur in any word.
const minSecretGrant = 8

// codeError is the error for a code that the provider did not take.
func (p *Provider) codeError(a Attempt, err error) error {
	e, answered := errors.AsType[*tokenError](err)
	switch {
	case !answered || e.passing() || e.code == "":
		return fault.New(fault.Unavailable, "provider %s: exchange the code: %w", p.Name, err)
	case e.wrongClient():
		return fault.New(fault.Unauthenticated, "provider %s: it rejected the code: %w: check oidc.client_id and "+
			"oidc.client_secret", p.Name, err)
	case e.before != nil:
		return fault.New(fault.Unauthenticated, "provider %s: it refused the client (%s), and then the code: %w: "+
			"if this happens again, check oidc.client_id and oidc.client_secret", p.Name, e.before.code, err)
	case a.Offline && (e.code == "not_allowed" || e.code == "invalid_scope"): // the first is Keycloak's
		return fault.New(fault.Unauthenticated, "provider %s: %w: %w", p.Name, ErrOfflineAccess, err)
	}
	return fault.New(fault.Unauthenticated, "provider %s: it rejected the code: %w", p.Name, err)
}
