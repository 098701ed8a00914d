package provision

import (
	"context"
	"encoding/hex"
	"fmt"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/keyring/jointoken"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// Rate limit for audit records of refused joins, per token. A used token still authenticates, and an attacker
// who steals it must not be able to fill the audit log.
const (
	refusalsOfToken = 1.0 / 600 // per second
	refusalBurst    = 3
)

// requestedRule returns the public key and token rule from an IssueKey request. The rule is nil if the key
// requires no token.
func requestedRule(req *iapmeshv1.IssueKeyRequest) ([]byte, *keyring.TokenRule, error) {
	if req.TokenRule == nil && len(req.TokenPublicKey) == 0 {
		return req.PublicKey, nil, nil
	}
	if req.TokenRule == nil || len(req.PublicKey) > 0 {
		return nil, nil, fault.New(fault.Invalid, "token_rule and token_public_key: set both, and omit public_key")
	}
	rule := state.TokenRuleOf(req.TokenRule)
	if len(rule.Claims) != len(req.TokenRule.Claims) {
		return nil, nil, fault.New(fault.Invalid, "claims: list each claim once, with all its values")
	}
	return req.TokenPublicKey, rule, jointoken.CheckRule(rule)
}

// addRule adds a key's token requirements to the details of an audit record.
func addRule(detail map[string]string, rule *keyring.TokenRule) {
	if rule != nil {
		detail["issuer"], detail["claims"] = rule.Issuer, rule.ClaimsText()
	}
}

// withVoucher adds the issuer and subject of a node's join token to the details of an audit record.
func withVoucher(token *jointoken.Token, detail map[string]string) map[string]string {
	if token != nil {
		detail["issuer"], detail["vouched_for"] = token.Issuer, token.Subject
	}
	return detail
}

// verifyToken verifies a join token against the key's token rule. It returns nil, nil only if the key
// requires no token.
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

// TokenID returns an ID for a token that satisfies the key's token rule, and "" for any other token. It is
// used for rate limiting and does not need a leader.
func (s *Service) TokenID(ctx context.Context, keyID, text string) string {
	v, err := s.View()
	if err != nil || v.Keyring.Keys[keyID] == nil {
		return ""
	}
	token, _ := s.verifyToken(ctx, v.Keyring.Keys[keyID], text) // the leader reports the error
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

// checkUnusedToken rejects a token that has, or may have, already admitted another node.
func checkUnusedToken(t *txn.Tx, key *keyring.Key, j *joiner) error {
	if j.token == nil {
		return nil
	}

	// The token is also valid for the predecessor and successor keys. Every join writes the record of the key
	// that it uses, so reading both keys ensures that the view includes the latest joins with them.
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
	case user != nil && user.ID == id: // the same node is retrying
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
