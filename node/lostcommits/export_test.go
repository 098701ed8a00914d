package lostcommits

import (
	"context"
	"crypto/ed25519"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control/txn"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// RestoredDenials are what a leader believes of an aggregator's audit log of one control node, after it has
// restored others.
func RestoredDenials(
	ctx context.Context, auditLog iapmeshv1.AuditServiceClient, w *audit.Writer, key ed25519.PublicKey,
	began txn.Inherited, before ...keyring.Denial,
) ([]keyring.Denial, error) {
	f := forgottenRecords{
		began: began, records: map[audit.ID]audit.Record{}, writer: func(string) *audit.Writer { return w },
		lost: func(revision.Revision) bool { return false },
	}
	if err := f.query(ctx, auditLog, w.Node, audit.KindRevocation); err != nil || f.until.IsZero() {
		return nil, err
	}
	proved, err := f.prove(ctx, auditLog, func(string) (ed25519.PublicKey, error) { return key, nil })
	restored := denialSet{}
	restored.add(before)
	return restored.others(f.denials(proved)), err
}
