package gate

import (
	"context"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/auditfacts"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
)

const maxCheckResult = 600 // bytes

// RecordCheck records that the node is about to log in to r.Upstream for a check rather than for a user. It
// returns when the record is on disk. A check always requires its record, regardless of the route's settings.
// caller is the administrator running doctor, or "" for an automatic check. Call end to record the result.
func (g *Gate) RecordCheck(ctx context.Context, r *Request, caller string) (end func(error), err error) {
	var rec audit.Record
	began := g.cfg.Now()
	g.describe(&rec, r, audit.Allow, began)
	rec.Destination, rec.Reason = r.Upstream, "the mesh checks its login at the server, after a failure"
	addDetail(&rec, audit.DetailLoginCheck, "mesh")
	if caller != "" {
		// The administrator is only a detail, not the actor, because a proxy is not trusted to claim that an
		// administrator has acted.
		rec.Reason = "doctor checks the login of the mesh at the server"
		addDetail(&rec, audit.DetailLoginCheck, "doctor")
		addDetail(&rec, "by", caller)
	}

	ticket, err := g.cfg.Spool.Append(&rec)
	if err != nil {
		return nil, err
	}

	select {
	case <-ticket.Done():
		err = ticket.Err()
	case <-g.recordTimeout():
		err = fault.New(fault.Unavailable, "it is not on disk after %s", g.cfg.RecordWait)
	case <-ctx.Done():
		err = fault.New(fault.Unavailable, "it is not on disk in time: %w", ctx.Err())
	}
	if err != nil {
		return nil, err
	}

	return func(result error) {
		now := g.cfg.Now()
		outcome := audit.Record{Kind: audit.KindOutcome, Time: now, RequestID: r.ID, Route: r.Route.Name,
			DecisionID: ticket.ID(), Region: g.cfg.Region}
		auditfacts.CopyRequest(&outcome, &rec)
		(&Outcome{Duration: now.Sub(began)}).addTo(&outcome)
		if result != nil {
			outcome.Reason = phrase.Clip(result.Error(), maxCheckResult)
		}
		if _, err := g.cfg.Spool.Append(&outcome); err != nil {
			g.cfg.Spool.Gap(outcome.Route, "outcome")
		}
	}, nil
}
