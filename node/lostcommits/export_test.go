package lostcommits

import (
	"context"
	"crypto/ed25519"
	"maps"
	"slices"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control/txn"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// LostRange returns the range of commits that a leader considers lost, given the audit records. until is
// zero if there are none. reached is the last index of the leader's log.
func (r *Restorer) LostRange(began txn.Inherited, reached uint64, records []audit.Record) (after, until revision.Revision) {
	f := r.newForgottenRecords(began, func(at revision.Revision) bool { return at.Index > reached })
	var id audit.ID
	for _, record := range records {
		id.Seq++
		f.take(id, record)
	}
	lost := f.unsettled()
	return lost.After, lost.Until
}

// RestoredDenials returns the denials that a leader accepts from an aggregator's audit log of one control
// node. It omits the denials in before, which the leader has already restored.
func RestoredDenials(
	ctx context.Context, auditLog iapmeshv1.AuditServiceClient, w *audit.Writer, key ed25519.PublicKey,
	began txn.Inherited, before ...keyring.Denial,
) ([]keyring.Denial, error) {
	r := Restorer{Config{Writer: func(string) *audit.Writer { return w }}}
	f := r.newForgottenRecords(began, nil)
	if err := f.query(ctx, auditLog, w.Node, audit.KindRevocation); err != nil || f.unsettled().Until.IsZero() {
		return nil, err
	}
	proved, err := f.verified(ctx, auditLog, func(string) (ed25519.PublicKey, error) { return key, nil })
	restored := denialSet{}
	restored.add(before)
	return restored.others(f.denials(proved)), err
}

// ReplayedDenials returns the denials that a leader derives from records, without verifying them.
func (r *Restorer) ReplayedDenials(began txn.Inherited, records ...audit.Record) []keyring.Denial {
	f := r.newForgottenRecords(began, nil)
	for i, record := range records {
		f.take(audit.ID{Node: record.Node, Seq: uint64(i)}, record)
	}
	return f.denials(slices.Collect(maps.Values(f.records)))
}
