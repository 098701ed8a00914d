package enroll

import (
	"context"
	"time"

	"google.golang.org/grpc/peer"

	meshpeer "github.com/iapmesh/iapmesh/cluster/peer"
	"github.com/iapmesh/iapmesh/internal/diag/wording"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/ratelimit"
	"github.com/iapmesh/iapmesh/keyring"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// A whole fleet can share the address of a NAT gateway, so successful joins are limited only by provisioning
// key. Failures have stricter limits. An attempt counts as both until its result is known.

var errTooManyJoins = fault.New(fault.Unavailable, wording.JoinPrefix+"too many attempts: wait a few seconds")

// joinCaller says how the attempts of a joining client are limited.
type joinCaller struct {
	proven   bool // the client has signed with a secret key, or presented a valid token
	failures *ratelimit.Limiter
	id       string // the client's key in failures
}

// identify checks the client's proof of its provisioning key. Each token has its own limit, because a used
// token remains valid and an attacker who steals it must not be able to lock other nodes out.
func (s *Server) identify(
	ctx context.Context, req *iapmeshv1.JoinRequest, body *iapmeshv1.JoinBody, ekm [32]byte,
) joinCaller {
	if keyring.VerifyJoin(keyring.SignerProvisioning, s.KeyOf(body.KeyId), ekm, req.Body,
		req.ProvisioningSignature) == nil {
		return joinCaller{proven: true, failures: &s.holders, id: body.KeyId}
	}
	if s.TokenOf != nil && body.Token != "" {
		if id := s.TokenOf(ctx, body.KeyId, body.Token); id != "" {
			return joinCaller{proven: true, failures: &s.verified, id: "token " + id}
		}
	}
	return joinCaller{failures: &s.keys, id: body.KeyId}
}

// reserve counts an attempt against the limits of its client and provisioning key. Call settle with the
// result of the attempt.
func (s *Server) reserve(
	ctx context.Context, c joinCaller, key string,
) (settle func(admitted bool), _ error) {
	if !c.failures.Allow(c.id, time.Now()) {
		return nil, errTooManyJoins
	}
	if !c.proven {
		return func(bool) {}, nil
	}
	if !s.admitted.Allow(key, time.Now()) {
		c.failures.Refund(c.id, time.Now())
		return nil, errTooManyJoins
	}

	// The other nodes behind the same gateway must not evict this connection while the leader decides.
	if p, ok := peer.FromContext(ctx); ok {
		if info, ok := p.AuthInfo.(meshpeer.AuthInfo); ok {
			info.Conn.Protect()
		}
	}

	return func(admitted bool) {
		if admitted {
			c.failures.Refund(c.id, time.Now())
		} else {
			s.admitted.Refund(key, time.Now())
		}
	}, nil
}
