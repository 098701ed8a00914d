// Package provision manages mesh membership. It admits nodes that present a provisioning key, issues their
// certificates and removes them. It also issues, rotates and revokes provisioning keys, revokes users,
// sessions and administrators, and reports the lineage of a key. The lifecycle rules are in package keyring.
package provision

import (
	"context"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"

	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/ratelimit"
	"github.com/iapmesh/iapmesh/keyring/jointoken"
	"github.com/iapmesh/iapmesh/node/control/rollout"
	"github.com/iapmesh/iapmesh/node/control/secrets"
	"github.com/iapmesh/iapmesh/node/control/txn/operation"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// Config holds the optional dependencies of a Service.
type Config struct {
	// Session verifies the token of a session that is being signed out. If nil, no token is accepted as proof.
	Session    ReadToken
	Registerer prometheus.Registerer // if nil, no metrics are registered
	// KnownUsers lists the users who have signed in recently, so that a block can include the user's email
	// address. If nil, no users are known.
	KnownUsers func(context.Context) ([]identity.Identity, error)
	// CheckCopies returns an error if a departing aggregator may hold the only copy of some audit records. If
	// nil, any aggregator may leave.
	CheckCopies func(context.Context, Departure) error
}

// Service admits nodes, manages provisioning keys and administrators, and handles revocations.
type Service struct {
	iapmeshv1.UnimplementedAdminServiceServer
	iapmeshv1.UnimplementedLineageServiceServer
	iapmeshv1.UnimplementedNodeRoleServiceServer
	iapmeshv1.UnimplementedNodeServiceServer
	iapmeshv1.UnimplementedRotationServiceServer

	// SignedInOn returns the user of each sign-in on a device that is still valid in v. The device is
	// identified by its keyring.DeviceValue. If nil, sign-ins are not counted.
	SignedInOn func(ctx context.Context, v *state.View, device string) ([]identity.Identity, error)
	// RelatedUsers returns at least the known users who have one of the given subjects or email addresses, and
	// the users who share an address with them. New sets it to return all of Config.KnownUsers.
	RelatedUsers func(ctx context.Context, names ...string) ([]identity.Identity, error)
	// UserOfSession returns the user that a session belongs to, for the audit log. It may be nil.
	UserOfSession func(ctx context.Context, id string) (identity.Identity, error)

	*rollout.Tracker
	Secrets      *secrets.Service
	Heard        heardAddresses
	RefusedCalls *prometheus.CounterVec // labeled by RPC name

	operations *operation.Runner

	session  ReadToken
	copies   func(context.Context, Departure) error
	signOuts signOuts                  // counts the sessions that each node has ended
	limiters ratelimit.Buckets[string] // rate limits for commits; see mayChange

	tokens   jointoken.Verifier
	refusals ratelimit.Limiter // limits audit records of refused joins, per token
}

// New returns a Service that commits its changes through t.
func New(t *rollout.Tracker, keys *secrets.Service, cfg Config) *Service {
	if cfg.KnownUsers == nil {
		cfg.KnownUsers = func(context.Context) ([]identity.Identity, error) { return nil, nil }
	}
	all := func(ctx context.Context, _ ...string) ([]identity.Identity, error) { return cfg.KnownUsers(ctx) }
	s := &Service{Tracker: t, Secrets: keys, session: cfg.Session, RelatedUsers: all,
		copies: cfg.CheckCopies, refusals: ratelimit.Limiter{Rate: refusalsOfToken, Burst: refusalBurst},
		RefusedCalls: promauto.With(cfg.Registerer).NewCounterVec(prometheus.CounterOpts{
			Name: "iapmesh_control_node_calls_refused_total",
			Help: "Calls refused because a node exceeded its write limit for the replicated state, by call.",
		}, []string{"call"}),
	}
	if t == nil {
		return s
	}

	s.operations = operation.NewRunner(t.Writer, operation.Handlers{
		operation.RevokeKey:  s.continueRevocation,
		operation.SuspendKey: s.continueSuspension,
		operation.ResumeKey:  s.reportResumption,
	})
	t.AddWarningSources(s.operations.Warnings, s.cascadeWarnings)
	return s
}

// FinishOperations is a leader task that finishes key revocations and suspensions whose requests were
// interrupted.
func (s *Service) FinishOperations(ctx context.Context, _ *state.View) error {
	return s.operations.Finish(ctx)
}
