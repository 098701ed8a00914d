package idpclient

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"slices"
	"strings"

	"golang.org/x/oauth2"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/fetch"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/signin/signins"
	"github.com/iapmesh/iapmesh/node/state"
)

// Refresh implements signins.Provider (OpenID Connect Core 1.0 §12). GitHub's OAuth apps have no refresh
// tokens, so their non-expiring access tokens are used instead.
func (c *Client) Refresh(
	ctx context.Context, view *state.View, subject, token string,
) (signins.Answer, error) {
	var none signins.Answer
	name := identity.Identity{Subject: subject}.Provider()
	p, secret, err := c.withSecret(ctx, view, name)
	if fault.Is(err, fault.Unavailable) { // this failure affects all users
		err = fmt.Errorf("%w: %w", signins.ErrNoAnswer, err)
	}
	if err != nil {
		return none, err
	}

	watch := &overloadWatch{client: p.background, now: c.now}
	answer, err := c.refresh(ctx, view, watch.attach(p), refreshRequest{subject, token, secret})

	// Treat an overloaded provider as an outage, even if only the request for groups or the email address
	// failed. The refresh token may already have been rotated by then, so return the new token.
	rotated := signins.Answer{RefreshToken: answer.RefreshToken}
	switch limited, timeout := watch.overload(); {
	case fault.Is(err, fault.Unauthenticated):
	case limited != nil:
		return rotated, fault.New(fault.Unavailable, "identity provider %s: %w", name, limited)
	case timeout != nil && err == nil:
		return rotated, fault.New(fault.Unavailable, "identity provider %s: %w", name, timeout)
	}
	return answer, err
}

type refreshRequest struct{ subject, token, clientSecret string }

// refresh redeems a refresh token, and reads the user's identity.
func (c *Client) refresh(
	ctx context.Context, view *state.View, p *Provider, r refreshRequest,
) (none signins.Answer, err error) {
	name, subject, token := p.Name, r.subject, r.token
	tokens := &oauth2.Token{AccessToken: token}
	if p.github == "" || isGitHubRefreshToken(token) {
		tokens, err = p.tokens(ctx, r.clientSecret, grant{value: token})
	}
	if e, answered := errors.AsType[*tokenError](err); answered && e.refuses() {
		return none, fault.New(fault.Unauthenticated, "identity provider %s: %w", name, err)
	}
	if err != nil {
		return none, fault.New(fault.Unavailable, "identity provider %s: %w", name, err)
	}

	found, err := c.readRefreshed(ctx, p, subject, tokens)
	switch {
	case errors.Is(err, errTokenRefused):
		return none, fault.New(fault.Unauthenticated, "identity provider %s: %w", name, err)
	// An unreadable response is not a refusal. Return the new refresh token, because the old token may be
	// spent.
	case err != nil:
		return signins.Answer{RefreshToken: tokens.RefreshToken}, fault.Wrap(fault.Unavailable, err)
	case found.Who.Subject != subject:
		return none, fault.New(fault.Unauthenticated, "identity provider %s answers for another user", name)
	}

	answer := signins.Answer{RefreshToken: cmp.Or(tokens.RefreshToken, token), Interrupted: found.interrupted,
		AddressUnknown: found.checkAddress(view) != nil}
	c.setGroupsCause(p, &found)
	answer.Identity, _ = KeepGroups(ctx, view, c.logger, found) // KeepGroups logs the error
	return answer, nil
}

// readRefreshed builds a Proof from the response to a refresh. If the response has no ID token, it calls the
// userinfo endpoint.
func (c *Client) readRefreshed(
	ctx context.Context, p *Provider, subject string, tokens *oauth2.Token,
) (Proof, error) {
	switch raw, _ := tokens.Extra("id_token").(string); {
	case p.github != "":
		return p.askGitHub(ctx, tokens.AccessToken)
	// Authelia's refreshed ID tokens repeat stale claims, so prefer its userinfo endpoint.
	case raw != "" && (p.product != resource.Authelia || p.userInfo == ""):
		return p.read(ctx, c.logger, nil, tokens, c.now())
	case p.userInfo == "":
		return Proof{Who: identity.Identity{Subject: subject, GroupsUnknown: true},
			NoGroups: errors.New("it sends no id token, and has no userinfo endpoint")}, nil
	}
	claims, err := p.fetchUserInfo(ctx, tokens.AccessToken)
	if err != nil {
		return Proof{}, err
	}
	if p.product == resource.Authelia && echoesIDToken(claims, p.OIDC.Scopes) {
		return Proof{}, fmt.Errorf("%w: the provider cannot load the account", errTokenRefused)
	}

	found := Proof{}
	tenant, multiTenant := strings.CutSuffix(strings.TrimPrefix(subject, p.Name+"/"), "/"+claims.Text("sub"))
	if multiTenant {
		found.tenant = tenant
	}
	found.Who, found.NoGroups, err = p.identityOf(claims, found.tenant)
	found.noteDistributedAddress(claims, &p.OIDC)
	found.unsplit = claims.unsplit(OwnerOf(p.Name, found.tenant), &p.OIDC)
	if err == nil && found.NoGroups != nil && p.OIDC.MicrosoftGraph != "" {
		found.askGraph(ctx, p, tokens.AccessToken)
		found.interrupted = fault.Is(found.NoGroups, fault.Unavailable)
	}
	return found, err
}

// echoesIDToken recognizes Authelia's userinfo response for a disabled or deleted account: a copy of the old
// ID token without the standard profile claims. If a claims_policy puts groups into ID tokens, the copy still
// has them. See HydrateClientCredentialsUserInfoClaims in internal/oidc/claims.go of Authelia 4.39.20.
func echoesIDToken(c Claims, scopes []string) bool {
	// Without the profile scope, Authelia before 4.39 can return the same response for an active account.
	if len(scopes) > 0 && !slices.Contains(scopes, "profile") {
		return false
	}

	return c.find("auth_time") != nil && c.Text("email")+c.Text("name")+c.Text("preferred_username") == ""
}

// withSecret returns the named provider and the mesh's client secret for it.
func (c *Client) withSecret(ctx context.Context, view *state.View, name string) (*Provider, string, error) {
	spec := view.Config.Providers[name]
	if spec == nil {
		return nil, "", fault.New(fault.Unauthenticated, "identity provider %s was removed", name)
	}
	p, err := c.providers.get(ctx, spec)
	if err != nil {
		return nil, "", err
	}
	secret, err := c.secretOf(view, p)
	return p, secret, err
}

// Revoke implements signins.Provider.
func (c *Client) Revoke(ctx context.Context, view *state.View, subject, token string) error {
	p, secret, err := c.withSecret(ctx, view, identity.Identity{Subject: subject}.Provider())
	var r *http.Request
	switch {
	case err != nil:
		return err
	case p.github != "" && !isGitHubRefreshToken(token):
		r, err = p.gitHubRevocation(ctx, secret, token)
	case p.revocation != "":
		r, err = p.oauthRevocation(ctx, secret, token, p.secretInBody.Load())
	default:
		return nil
	}
	status, err := p.revoke(r, err)
	if status == http.StatusUnauthorized && p.eitherMethod { // a new leader has not learned the auth method yet
		_, err = p.revoke(p.oauthRevocation(ctx, secret, token, !p.secretInBody.Load()))
	}
	return err
}

// revoke sends a revocation request. notMade is the error from building the request; if it is not nil,
// nothing is sent.
func (p *Provider) revoke(r *http.Request, notMade error) (status int, err error) {
	if notMade != nil {
		return 0, fault.New(fault.Unavailable, "revocation_endpoint: not a valid URL")
	}
	answer, err := p.HTTP.Do(r)
	if err != nil {
		return 0, fault.New(fault.Unavailable, "revocation_endpoint: %w", fetch.WithoutAddress(err))
	}
	defer answer.Body.Close()
	if status = answer.StatusCode; status != http.StatusOK && status != http.StatusNoContent {
		return status, fault.New(fault.Unavailable, "revocation_endpoint returned %d", status)
	}
	return status, nil
}

// oauthRevocation builds a token revocation request (RFC 7009 §2.1).
func (p *Provider) oauthRevocation(
	ctx context.Context, secret, token string, inBody bool,
) (*http.Request, error) {
	form := url.Values{"token": {token}, "token_type_hint": {"refresh_token"}}
	if inBody {
		form.Set("client_id", p.OIDC.ClientID)
		if secret != "" {
			form.Set("client_secret", secret)
		}
	}

	r, err := http.NewRequestWithContext(ctx, http.MethodPost, p.revocation, strings.NewReader(form.Encode()))
	if err != nil {
		return nil, err
	}
	r.Header.Set("Content-Type", "application/x-www-form-urlencoded")
	if !inBody {
		r.SetBasicAuth(url.QueryEscape(p.OIDC.ClientID), url.QueryEscape(secret)) // RFC 6749 §2.3.1
	}
	return r, nil
}
