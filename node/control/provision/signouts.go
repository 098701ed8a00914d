package provision

import (
	"context"
	"strings"
	"sync"
	"time"

	"golang.org/x/time/rate"

	"github.com/iapmesh/iapmesh/audit/action"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/ratelimit"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// ReadToken verifies that a session token was signed by a node of the mesh and has not expired. It returns
// the session ID and the user.
type ReadToken func(v *state.View, token string) (id, subject string, err error)

// Limits on the sessions that one node may end. They are needed because every node stores each revocation for
// keyring.SignedOutFor.
const (
	// MaxSignOuts limits sign-outs with the session's token. It is sized for a busy proxy's evening peak.
	MaxSignOuts       = 60_000
	signOutsPerSecond = 100
	signOutBurst      = 1000
	// MaxUnprovedEnds limits sign-outs without the session's token. They occur because the sign-in host's
	// cookie can expire before the cookies of other hosts.
	MaxUnprovedEnds    = 20_000
	unprovedPerSecond  = 5
	unprovedBurst      = 1000
	countSignOutsAfter = 10 * time.Second
)

// Reasons stored in sign-out revocations. The reason determines which limit a revocation counts toward.
const (
	reasonSignedOut = "signed out"
	reasonUnproved  = "signed out, without the session's token"
	reasonConsent   = "MCP client disconnected"
)

// EndSession revokes a session when its user signs out, at the request of the node that handled the sign-out.
// A compromised node could fill the replicated state with fake sessions, so nodes are expected to present the
// session's token. Separate limits apply to requests with and without a token.
func (s *Service) EndSession(
	ctx context.Context, node string, req *iapmeshv1.EndSessionRequest,
) (revision.Revision, error) {
	v, err := s.View()
	if err != nil {
		return revision.Revision{}, err
	}

	if n := v.Keyring.Nodes[node]; n == nil || !n.Trusted() || !n.HasRole(keyring.RoleProxy) {
		return revision.Revision{}, fault.New(fault.Denied,
			"node %s is not a proxy and cannot sign users out", node)
	}

	detail := map[string]string{"value": req.SessionId, "reason": reasonUnproved}
	if s.session != nil && req.Token != "" {
		if id, subject, err := s.session(v, req.Token); err == nil && id == req.SessionId {
			detail["reason"], detail["user"] = reasonSignedOut, subject
		}
	}

	if r := v.Keyring.Revocations[keyring.RevokeSession][req.SessionId]; r != nil &&
		r.Reason == reasonUnproved && detail["reason"] == reasonUnproved {
		return v.Revision, nil // already revoked; a browser's sign-out also lists its earlier sessions
	}
	return s.signOut(ctx, v, node, "EndSession", detail)
}

// EndConsent revokes the access tokens of an MCP client whose grant the caller is ending. The tokens expire
// no later than the tokens of a signed-out session, so the same revocation lifetime applies.
func (s *Service) EndConsent(ctx context.Context, node, id, subject string) error {
	v, err := s.View()
	if err == nil {
		_, err = s.signOut(ctx, v, node, "EndConsent",
			map[string]string{"value": id, "reason": reasonConsent, "user": subject})
	}
	return err
}

// signOut revokes the session in detail["value"], subject to the node's limit for detail["reason"].
func (s *Service) signOut(
	ctx context.Context, v *state.View, node, call string, detail map[string]string,
) (revision.Revision, error) {
	if err := s.signOuts.admit(v, node, detail["reason"], s.Now()); err != nil {
		s.RefusedCalls.WithLabelValues(call).Inc()
		return revision.Revision{}, err
	}
	return s.writeRevocation(ctx, keyring.RevocationRequest{
		Kind: keyring.RevokeSession, Value: detail["value"], Reason: detail["reason"], By: "node/" + node,
		For: keyring.SignedOutFor,
	}, nil, auditInfo{action: action.SignOut, by: "node/" + node, detail: detail})
}

// signOuts limits how many sessions each node may end. The counts come from the replicated state, so they
// survive a change of leader.
type signOuts struct {
	rates   ratelimit.Buckets[signOutKey]
	mu      sync.Mutex
	live    map[signOutKey]int // current revocations; guarded by mu
	counted time.Time          // when live was last rebuilt from a view; guarded by mu
}

type signOutKey struct{ node, reason string }

// admit counts one sign-out by a node. It returns Exhausted if the node has reached a limit.
func (s *signOuts) admit(v *state.View, node, reason string, now time.Time) error {
	limit, perSecond, burst := MaxSignOuts, rate.Limit(signOutsPerSecond), signOutBurst
	if reason != reasonSignedOut {
		limit, perSecond, burst = MaxUnprovedEnds, unprovedPerSecond, unprovedBurst
	}

	s.mu.Lock()
	defer s.mu.Unlock()
	if s.live == nil || now.Sub(s.counted) >= countSignOutsAfter || now.Before(s.counted) {
		s.counted, s.live = now, map[signOutKey]int{}
		for _, r := range v.Keyring.Revocations[keyring.RevokeSession] {
			if by, ok := strings.CutPrefix(r.By, "node/"); ok {
				s.live[signOutKey{by, r.Reason}]++
			}
		}
	}

	k := signOutKey{node, reason}
	if s.live[k] >= limit {
		return fault.New(fault.Exhausted,
			"node %s has ended %d sessions within the last %s (%s): it can end more once those revocations expire",
			node, s.live[k], keyring.SignedOutFor, reason)
	}
	if !s.rates.Of(k, perSecond, burst).AllowN(now, 1) {
		return fault.New(fault.Exhausted, "node %s is ending too many sessions at once (%s): the limit is "+
			"%g per second",
			node, reason, float64(perSecond))
	}

	s.live[k]++
	return nil
}
