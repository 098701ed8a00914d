package idp

import (
	"context"
	"slices"

	"github.com/go-jose/go-jose/v4"
	"github.com/zitadel/oidc/v3/pkg/oidc"
	"github.com/zitadel/oidc/v3/pkg/op"

	"github.com/iapmesh/iapmesh/internal/fault"
)

// maxTokenGroups is the maximum number of groups in a token. Both the limit and the handling of users with
// more groups match Entra ID.
const maxTokenGroups = 200

// setClaims fills in the claims that the scopes request. The groups claim is always present, even if empty,
// unless the user has too many groups. In that case, like Entra ID, it adds an overage claim that points to
// an API that no longer exists.
func setClaims(info *oidc.UserInfo, u User, scopes []string) {
	info.Subject = u.Subject
	if len(u.Groups) <= maxTokenGroups {
		info.AppendClaims(scopeGroups, u.Groups)
	} else {
		info.AppendClaims("_claim_names", map[string]string{scopeGroups: "src1"})
		info.AppendClaims("_claim_sources", map[string]any{
			"src1": map[string]string{"endpoint": "https://graph.windows.net/dev/users/" + u.Subject +
				"/getMemberObjects"},
		})
	}

	if slices.Contains(scopes, oidc.ScopeEmail) {
		info.Email, info.EmailVerified = u.Username, true
		if u.UnverifiedEmail != "" {
			info.Email, info.EmailVerified = u.UnverifiedEmail, false
			info.AppendClaims("email_verified", false) // the library omits a false value
		}
	}
	if slices.Contains(scopes, oidc.ScopeProfile) {
		info.Name, info.PreferredUsername = u.Name, u.Username
	}
}

// SetUserinfoFromRequest sets the claims of an ID token.
func (s *storage) SetUserinfoFromRequest(
	_ context.Context, info *oidc.UserInfo, r op.IDTokenRequest, scopes []string,
) error {
	u, err := s.user(r.GetSubject())
	if err != nil {
		return err
	}
	info.AppendClaims("sid", s.sessionID(u.Subject, r.GetAuthTime()))
	if s.leanTokens {
		info.Subject = u.Subject
		return nil
	}
	setClaims(info, u, scopes)
	return nil
}

// SetUserinfoFromScopes is superseded by SetUserinfoFromRequest; the library calls both.
func (s *storage) SetUserinfoFromScopes(context.Context, *oidc.UserInfo, string, string, []string) error {
	return nil
}

// SetUserinfoFromToken fills in the response of the userinfo endpoint.
func (s *storage) SetUserinfoFromToken(_ context.Context, info *oidc.UserInfo, id, subject, _ string) error {
	t, ok := s.token(id, subject)
	if !ok {
		return fault.New(fault.Unauthenticated, "access token is unknown or has expired")
	}
	u, err := s.user(t.subject)
	if err != nil {
		return err
	}
	setClaims(info, u, t.scopes)
	return nil
}

// SetIntrospectionFromToken fills in the response of the introspection endpoint (RFC 7662). The library has
// already authenticated the client.
func (s *storage) SetIntrospectionFromToken(
	_ context.Context, r *oidc.IntrospectionResponse, id, subject, clientID string,
) error {
	t, ok := s.token(id, subject)
	if !ok || t.clientID != clientID {
		return fault.New(fault.NotFound, "access token is unknown or has expired")
	}
	u, err := s.user(t.subject)
	if err != nil {
		return err
	}
	info := new(oidc.UserInfo)
	setClaims(info, u, t.scopes)
	r.SetUserInfo(info)
	r.Scope, r.ClientID, r.Expiration = t.scopes, t.clientID, oidc.FromTime(t.expires)
	return nil
}

func (s *storage) GetPrivateClaimsFromScopes(
	context.Context, string, string, []string,
) (map[string]any, error) {
	return nil, nil // access tokens are opaque: they carry no claims
}

func (s *storage) GetKeyByIDAndClientID(context.Context, string, string) (*jose.JSONWebKey, error) {
	return nil, fault.New(fault.NotFound, "the client has no keys: it authenticates by its secret")
}

func (s *storage) ValidateJWTProfileScopes(context.Context, string, []string) ([]string, error) {
	return nil, oidc.ErrUnsupportedGrantType()
}
