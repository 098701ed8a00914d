// Package optional declares methods that cannot be added to released interfaces without breaking external
// implementations. Consumers detect them with a type assertion.
//
// A failed assertion would silently skip a check, so package node has a compile-time assertion for the
// production type of each interface here.
package optional

import (
	"context"
	"iter"
	"net/netip"
	"time"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/cluster/store"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// AuditReserve is a txn.AuditLog that can report whether it has room for a record, and that counts the
// records it had to drop.
type AuditReserve interface {
	Admits(r *audit.Record) error
	Gap(reason string)
}

// AuditShipper is a txn.AuditLog that sends its records to an aggregator.
type AuditShipper interface {
	// Ship sends the pending records immediately. The returned function reports whether an aggregator has
	// stored them.
	Ship() (stored func() bool)
	// Lag returns how long records have been waiting without an aggregator accepting any.
	Lag() time.Duration
}

// AuditCounter is a txn.AuditLog that counts refusals that are too frequent to record individually.
type AuditCounter interface {
	CountRefusal(source netip.Addr, r *audit.Record)
}

// BackwardLister is a store.Reader that can read the last keys under a prefix without visiting the others.
type BackwardLister interface {
	ListBackward(ctx context.Context, prefix string) (iter.Seq[store.Entry], error)
}

// DetailedAnswers is a login.Config.Requests that can pass on the duration of an approval and the reason for
// a refusal.
type DetailedAnswers interface {
	ApproveFor(ctx context.Context, token, id string, d time.Duration) (*iapmeshv1.AccessRequest, error)
	RefuseBecause(ctx context.Context, token, id, reason string) (*iapmeshv1.AccessRequest, error)
}

// ProviderSessions is a login.ReportsConfig.SignIns that knows which browser an identity provider's session
// belongs to.
type ProviderSessions interface {
	BelongElsewhere(ctx context.Context, provider string, sessions []string, own string) (bool, error)
}
