package idp

import (
	"context"
	"crypto/rand"
	"slices"
	"time"

	"github.com/zitadel/oidc/v3/pkg/oidc"
	"github.com/zitadel/oidc/v3/pkg/op"
)

const refreshLifetime = 24 * time.Hour

// refreshToken is a single-use token that is rotated on each use. Reuse means that the token was stolen, so
// it revokes all refresh tokens of the sign-in (RFC 9700 §4.14).
type refreshToken struct {
	grant   string // the same for all tokens of one sign-in
	subject string
	scopes  []string
	used    bool
	at      time.Time // time of the sign-in
	expires time.Time
}

// refreshRequest is one use of a refresh token.
type refreshRequest struct {
	refreshToken
	clientID string
	scopes   []string
}

var _ op.RefreshTokenRequest = (*refreshRequest)(nil)

func (r *refreshRequest) GetAMR() []string              { return []string{"pwd"} }
func (r *refreshRequest) GetAudience() []string         { return []string{r.clientID} }
func (r *refreshRequest) GetAuthTime() time.Time        { return r.at }
func (r *refreshRequest) GetClientID() string           { return r.clientID }
func (r *refreshRequest) GetScopes() []string           { return r.scopes }
func (r *refreshRequest) GetSubject() string            { return r.subject }
func (r *refreshRequest) SetCurrentScopes(now []string) { r.scopes = now }

func (s *storage) CreateAccessAndRefreshTokens(
	ctx context.Context, r op.TokenRequest, current string,
) (id, next string, expires time.Time, err error) {
	id, expires, err = s.CreateAccessToken(ctx, r)
	if err != nil {
		return "", "", time.Time{}, err
	}

	now := s.now()
	t := refreshToken{grant: rand.Text(), subject: r.GetSubject(), scopes: r.GetScopes(), at: now,
		expires: now.Add(refreshLifetime)}

	s.mu.Lock()
	defer s.mu.Unlock()
	if a, ok := r.(authRequest); ok {
		t.at = a.authTime
	}

	if current != "" {
		old := s.refresh[current]
		if old.used { // a concurrent request used it after it was checked
			return "", "", time.Time{}, s.reused(old)
		}
		old.used = true
		s.refresh[current] = old
		t.grant, t.at = old.grant, old.at
	}

	if !prune(s.refresh, func(t refreshToken) bool { return now.After(t.expires) }) {
		return "", "", time.Time{}, oidc.ErrServerError().WithDescription("too many refresh tokens")
	}
	next = rand.Text()
	s.refresh[next] = t
	return id, next, expires, nil
}

func (s *storage) TokenRequestByRefreshToken(_ context.Context, value string) (op.RefreshTokenRequest,
	error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	t, ok := s.refresh[value]
	switch {
	case !ok || s.now().After(t.expires), slices.Contains(s.disabled, t.subject):
		return nil, oidc.ErrInvalidGrant().WithDescription("refresh token is unknown or has expired")
	case t.used:
		return nil, s.reused(t)
	}
	return &refreshRequest{t, s.client.id, t.scopes}, nil
}

// reused revokes all refresh tokens of a sign-in after one of them was reused. The caller holds mu.
func (s *storage) reused(t refreshToken) error {
	s.reuses++
	for value, other := range s.refresh {
		if other.grant == t.grant {
			delete(s.refresh, value)
		}
	}
	return oidc.ErrInvalidGrant().WithDescription("refresh token was used twice")
}

func (s *storage) GetRefreshTokenInfo(_ context.Context, clientID, value string) (string, string, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	t, ok := s.refresh[value]
	if !ok || clientID != s.client.id {
		return "", "", op.ErrInvalidRefreshToken
	}
	return t.subject, value, nil
}

// Disable disables a user's account, which invalidates their refresh tokens and sessions and blocks new
// sign-ins.
func (p *Provider) Disable(username string) {
	for _, u := range p.users {
		if u.Username == username {
			p.store.endSessions(u.Subject)
			p.store.mu.Lock()
			p.store.disabled = append(p.store.disabled, u.Subject)
			p.store.mu.Unlock()
		}
	}
}

// Reuses counts how often a refresh token was used a second time.
func (p *Provider) Reuses() int {
	p.store.mu.Lock()
	defer p.store.mu.Unlock()
	return p.store.reuses
}
