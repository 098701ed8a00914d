package adminsession

import (
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/keyring/jointoken"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// Audience returns the only audience that a Service's token may have. Proxies never receive such tokens.
func Audience(view *state.View) string { return "iapmesh:admin@" + view.Keyring.Mesh.TrustDomain }

// Tokens verifies the OIDC tokens with which Services sign in. The zero value is ready, and safe for
// concurrent use.
type Tokens struct {
	verifier jointoken.Verifier
}

// TokenLogin is a Service's request to sign in.
type TokenLogin struct {
	Service, Token string
}

// Verify checks a token against the Service's rules, and returns the request that begins its session, without
// the CSR. The error is Denied, or Unavailable if an issuer does not respond. It wraps a *jointoken.Refusal
// if the token was compared with a rule.
func (t *Tokens) Verify(
	ctx context.Context, view *state.View, login TokenLogin, now func() time.Time,
) (*iapmeshv1.BeginAdminSessionRequest, error) {
	refused := fault.New(fault.Denied, "there is no Service %.80q with a role", login.Service)
	service := view.Config.Services[login.Service]
	if service == nil {
		return nil, refused
	}
	who := identity.Service(service.Name, service.Groups)
	if RoleOf(view, &who) == "" {
		return nil, refused
	}

	for _, rule := range narrowestFirst(view.Config.AdminTokens(service)) {
		token, err := t.verifier.VerifyWithKeysAt(ctx, &keyring.TokenRule{Issuer: rule.Issuer, Claims: rule.Claims,
			Keys: rule.Keys, CA: rule.CA, Audience: Audience(view)}, rule.KeysURL, login.Token, now)
		if err != nil {
			if relevance(err) >= relevance(refused) {
				refused = err
			}
			continue
		}

		return &iapmeshv1.BeginAdminSessionRequest{
			Session: &iapmeshv1.AdminSession{Subject: who.Subject, Revision: state.RevisionProto(view.Revision),
				ExpiresAt: state.Stamp(now().Add(MaxLife).Truncate(time.Second)), TokenRule: ruleDigest(rule),
				ProofDigest: token.Digest, ProofExpiresAt: state.Stamp(token.ExpiresAt.Add(keyring.Skew))},
			TokenIssuedAt: state.Stamp(token.IssuedAt), TokenSubject: token.Subject,
		}, nil
	}
	return nil, refused
}

// relevance ranks the errors from a Service's token rules, so that the most informative one is reported. The
// error from the rule for the token's own issuer ranks highest.
func relevance(err error) int {
	if r, ok := errors.AsType[*jointoken.Refusal](err); ok && r.Authentic() {
		return 2
	}
	if fault.Is(err, fault.Unavailable) {
		return 1
	}
	return 0
}

// checkTokenRule returns an error if the rule that admitted a Service's session no longer exists, because an
// owner who tightens a rule expects the jobs that it wrongly admitted to lose access.
func checkTokenRule(config *resource.Configuration, s *iapmeshv1.AdminSession) error {
	service := serviceOf(config, s)
	if service == nil {
		return errors.New("its Service was deleted")
	}

	if _, found := ruleOf(config, service, s); !found {
		return errors.New("the Service's token rule has changed")
	}
	return nil
}

// ruleOf returns the token rule that admitted a Service's session.
func ruleOf(
	config *resource.Configuration, service *resource.Service, s *iapmeshv1.AdminSession,
) (rule resource.PlatformToken, found bool) {
	for _, rule := range config.AdminTokens(service) {
		if bytes.Equal(ruleDigest(rule), s.TokenRule) {
			return rule, true
		}
	}
	return resource.PlatformToken{}, false
}

func ruleDigest(rule resource.PlatformToken) []byte {
	// AdminOnly does not affect who may sign in, so a job that sets it keeps its session.
	rule.AdminOnly = false

	text, _ := json.Marshal(rule) // a rule always encodes
	sum := sha256.Sum256(text)
	return sum[:]
}
