package login

import (
	"context"
	"errors"
	"log/slog"
	"net/http"
	"net/url"
	"strings"
	"time"

	"github.com/coreos/go-oidc/v3/oidc"
	"golang.org/x/oauth2"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/fetch"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/node/signins"
	"github.com/iapmesh/iapmesh/node/state"
)

// Refresher asks identity providers whether a sign-in still holds, by its refresh token. The leader has one.
type Refresher struct{ client }

var _ signins.Provider = (*Refresher)(nil)

// NewRefresher makes a Refresher.
func NewRefresher(secrets secrets, logger *slog.Logger, now func() time.Time) *Refresher {
	return &Refresher{newClient(secrets, logger, now)}
}

// Refresh implements signins.Provider (OpenID Connect Core 1.0 §12). The refresh token is used once,
// whatever comes of it.
func (r *Refresher) Refresh(
	ctx context.Context, view *state.View, subject, refreshToken string,
) (signins.Answer, error) {
	var none signins.Answer
	name := identity.Identity{Subject: subject}.Provider()
	p, secret, err := r.provider(ctx, view, name)
	if err != nil {
		return none, err
	}
	ctx = oidc.ClientContext(ctx, p.client)
	tokens, err := p.oauth(secret, "").TokenSource(ctx, &oauth2.Token{RefreshToken: refreshToken}).Token()
	var refused *oauth2.RetrieveError
	if errors.As(err, &refused) && refused.ErrorCode == "invalid_grant" {
		return none, fault.New(fault.Unauthenticated, "identity provider %s: %s", name, refused.ErrorCode)
	}
	if err != nil { // also invalid_client: a wrong secret in an apply must not sign everybody out
		return none, fault.Wrap(fault.Unavailable, exchangeError(name, err))
	}
	found, err := r.read(ctx, p, subject, tokens)
	switch {
	case err != nil: // the provider has answered: what cannot be read is no refusal
		return signins.Answer{RefreshToken: tokens.RefreshToken}, fault.Wrap(fault.Unavailable, err)
	case found.who.Subject != subject:
		return none, fault.New(fault.Unauthenticated, "identity provider %s answers for another user", p.name)
	}
	answer := signins.Answer{RefreshToken: tokens.RefreshToken}
	answer.Identity, _ = keepGroups(ctx, view, r.logger, found) // which logs why the groups are not known
	if answer.RefreshToken == "" {
		answer.RefreshToken = refreshToken
	}
	return answer, nil
}

// provider returns a provider, discovered, and our secret there.
func (r *Refresher) provider(ctx context.Context, view *state.View, name string) (*party, string, error) {
	spec := view.Config.Providers[name]
	if spec == nil {
		return nil, "", fault.New(fault.Unauthenticated, "identity provider %s was removed", name)
	}
	p, err := r.providers.get(ctx, spec)
	if err != nil {
		return nil, "", err
	}
	secret, err := secretOf(r.secrets, view, p)
	return p, secret, err
}

// Revoke implements signins.Provider (RFC 7009 §2.1).
func (r *Refresher) Revoke(ctx context.Context, view *state.View, subject, refreshToken string) error {
	p, secret, err := r.provider(ctx, view, identity.Identity{Subject: subject}.Provider())
	if err != nil || p.revocation == "" {
		return err
	}
	form := url.Values{"token": {refreshToken}, "token_type_hint": {"refresh_token"}}
	if p.endpoint.AuthStyle == oauth2.AuthStyleInParams {
		form.Set("client_id", p.spec.ClientID)
		if secret != "" {
			form.Set("client_secret", secret)
		}
	}
	req, err := http.NewRequestWithContext(ctx, http.MethodPost, p.revocation, strings.NewReader(form.Encode()))
	if err != nil {
		return fault.New(fault.Unavailable, "revocation_endpoint: is no URL")
	}
	req.Header.Set("Content-Type", "application/x-www-form-urlencoded")
	if p.endpoint.AuthStyle == oauth2.AuthStyleInHeader {
		req.SetBasicAuth(url.QueryEscape(p.spec.ClientID), url.QueryEscape(secret)) // RFC 6749 §2.3.1
	}
	answer, err := p.client.Do(req)
	if err != nil {
		return fault.New(fault.Unavailable, "revocation_endpoint: %w", fetch.WithoutAddress(err))
	}
	defer answer.Body.Close()
	if answer.StatusCode != http.StatusOK {
		return fault.New(fault.Unavailable, "revocation_endpoint answers %d", answer.StatusCode)
	}
	return nil
}

// read makes an identity of the answer. Where that has no id token, the userinfo endpoint tells.
func (r *Refresher) read(ctx context.Context, p *party, subject string, tokens *oauth2.Token) (proof, error) {
	if raw, _ := tokens.Extra("id_token").(string); raw != "" {
		return p.read(ctx, r.logger, nil, tokens, r.now())
	}
	if p.userInfo == "" {
		return proof{}, fault.New(fault.Unavailable, "it sends no id token, and has no userinfo endpoint")
	}
	c, err := p.fetchUserInfo(ctx, tokens.AccessToken)
	if err != nil {
		return proof{}, err
	}
	found := proof{}
	if tenant, many := strings.CutSuffix(strings.TrimPrefix(subject, p.name+"/"), "/"+c.text("sub")); many {
		found.tenant = tenant
	}
	found.who, found.noGroups, err = c.identityOf(p.name, found.tenant, &p.spec)
	if err == nil && found.noGroups != nil && p.spec.MicrosoftGraph != "" {
		found.askGraph(ctx, p, tokens.AccessToken)
	}
	return found, err
}
