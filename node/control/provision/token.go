package provision

import (
	"context"
	"encoding/hex"
	"fmt"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/token/jointoken"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// How many refusals of one token get an audit record. A token that was used is still valid, and its thief
// must not be able to fill the audit log.
const (
	refusalsOfToken = 1.0 / 600 // a second
	refusalBurst    = 3
)

// requestedRule returns the public key that a request names, and its rule for tokens; nil if it has none.
func requestedRule(req *iapmeshv1.IssueKeyRequest) ([]byte, *keyring.TokenRule, error) {
	if req.TokenRule == nil && len(req.TokenPublicKey) == 0 {
		return req.PublicKey, nil, nil
	}
	if req.TokenRule == nil || len(req.PublicKey) > 0 { // with it, a leader of 0.3 would issue an ordinary key
		return nil, nil, fault.New(fault.Invalid, "token_rule and token_public_key: set both, and omit public_key")
	}
	rule := state.TokenRuleOf(req.TokenRule)
	if len(rule.Claims) != len(req.TokenRule.Claims) {
		return nil, nil, fault.New(fault.Invalid, "claims: list each claim once, with all its values")
	}
	return req.TokenPublicKey, rule, jointoken.CheckRule(rule)
}

// addRule adds what a key demands to the details of an audit record.
func addRule(detail map[string]string, rule *keyring.TokenRule) {
	if rule != nil {
		detail["issuer"], detail["claims"] = rule.Issuer, rule.ClaimsText()
	}
}

// withVoucher adds who has vouched for a node to the details of an audit record.
func withVoucher(token *jointoken.Token, detail map[string]string) map[string]string {
	if token != nil {
		detail["issuer"], detail["vouched_for"] = token.Issuer, token.Subject
	}
	return detail
}

// verifyToken returns nil and no error only for a key that demands no token.
func (s *Service) verifyToken(ctx context.Context, key *keyring.Key, text string) (*jointoken.Token, error) {
	if key.Token == nil {
		return nil, nil
	}
	token, err := s.tokens.Verify(ctx, key.Token, text, s.Now)
	if err != nil {
		return nil, fmt.Errorf("key %s: %w", key.ID, err)
	}
	return token, nil
}

// TokenID returns an id of a token that fulfils the rule of a key; otherwise nothing. It is for rate limits,
// and needs no leader.
func (s *Service) TokenID(ctx context.Context, keyID, text string) string {
	v, err := s.View()
	if err != nil || v.Keyring.Keys[keyID] == nil {
		return ""
	}
	token, _ := s.verifyToken(ctx, v.Keyring.Keys[keyID], text) // the leader says why not
	if token == nil {
		return ""
	}
	return hex.EncodeToString(token.Digest)
}

func (s *Service) mayRecordRefusal(token *jointoken.Token) bool {
	return token == nil || s.refusals.Allow(string(token.Digest), s.Now())
}

func (j *joiner) voucher() *keyring.Voucher {
	if j.token == nil {
		return nil
	}
	return &j.token.Voucher
}

// checkUnusedToken refuses a token that has admitted another node, or may have.
func checkUnusedToken(t *txn.Tx, key *keyring.Key, j *joiner) error {
	if j.token == nil {
		return nil
	}
	// The token fits these keys, too, and each join writes its key. Once they are read, the view is not older
	// than their last joins.
	for _, id := range []string{key.Predecessor, key.Successor} {
		if id == "" {
			continue
		}
		if _, err := t.Get(state.KeyPath(id)); err != nil {
			return err
		}
	}
	id, user := keyring.NodeID(j.nodeKey), t.View.Keyring.VouchedNode(j.voucher())
	const waits = "the node waits for the next one. On Kubernetes, a new pod gets one at once"
	switch {
	case user != nil && user.ID == id: // it asks again
		return nil
	case user != nil && user.SignedFor(id, j.body.FormerSignature):
		return fault.New(fault.Unavailable, "key %s: this node has used the token before it left: %s", key.ID,
			waits)
	case user != nil:
		return fault.New(fault.Denied, "key %s: the token has admitted another node: each node needs its own",
			key.ID)
	case t.View.Keyring.MayHaveLostToken(j.token.IssuedAt):
		return fault.New(fault.Unavailable, "key %s: the token is older than the restore of the mesh: %s", key.ID,
			waits)
	}
	return nil
}
