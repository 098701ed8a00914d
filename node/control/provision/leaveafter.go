package provision

import (
	"context"
	"slices"
	"time"

	"golang.org/x/time/rate"

	"github.com/iapmesh/iapmesh/audit/action"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const (
	// dismissEvery is how often proxies are removed under their key's leave_after rule, so that many removals
	// share a commit.
	dismissEvery = 10 * time.Second
	// dismissBatch is the maximum number of proxies removed in one commit. Each removal writes the node's
	// record and up to two session keys.
	dismissBatch = txn.BatchSize / 2
)

// DismissSilentProxies is a leader task that removes the nodes returned by keyring.Snapshot.DueToLeave.
func (s *Service) DismissSilentProxies(ctx context.Context, v *state.View) error {
	trusted := v.Keyring.TrustedNodes()
	mayLeave := func(n *keyring.Node) bool { return n.Silent && v.Keyring.LeaveAfter(n) != 0 }
	if v.Keyring.Unconfirmed() != nil || !slices.ContainsFunc(trusted, mayLeave) {
		return nil
	}
	due := v.Keyring.DueToLeave(s.contacts(trusted))
	if len(due) == 0 || !s.limiters.Of("dismiss", rate.Every(dismissEvery), 1).AllowN(s.Clock.Confirmed(), 1) {
		return nil
	}
	for batch := range slices.Chunk(due, dismissBatch) {
		if err := s.dismiss(ctx, batch); err != nil {
			return err
		}
	}
	return nil
}

// contacts returns how long each node has been reporting or silent during this leader's term.
func (s *Service) contacts(nodes []*keyring.Node) []keyring.Contact {
	_, leadingSince := s.Leading()
	now := s.Clock.Confirmed()

	out := make([]keyring.Contact, len(nodes))
	for i, n := range nodes {
		// Use the reported end of the audit log if the node's record is not updated yet.
		if end := s.AuditLogEnd(n); end.Closed != n.AuditLogEnd.Closed {
			current := *n
			current.AuditLogEnd = end
			n = &current
		}

		out[i] = keyring.Contact{Node: n, Live: s.Reports.Live(n.ID)}
		if !out[i].Live {
			out[i].For = now.Sub(s.silentSince(n, leadingSince))
			continue
		}

		report, _ := s.Reports.Get(n.ID)
		out[i].For = min(report.At.Sub(report.Since), report.At.Sub(leadingSince))
	}
	return out
}

func (s *Service) dismiss(ctx context.Context, due []*keyring.Node) error {
	_, err := s.Act(ctx, "let silent proxies leave", func(t *txn.Tx) error {
		for _, was := range due {
			n, err := t.Node(was.ID)
			if err != nil {
				return err
			}
			if !n.Trusted() || n.BoundKey != was.BoundKey || !n.OnlyProxy() || s.Reports.Live(n.ID) {
				continue // the node has changed in the meantime
			}

			n.AuditLogEnd = s.AuditLogEnd(n)
			left, err := keyring.LeaveByRule(*n, s.mayServeFor(t.View, n), t.Now)
			if err != nil {
				return err
			}

			t.Put(state.PutNode(&left))
			t.Record(action.NodeLeft, "leader",
				map[string]string{"node": n.ID, "name": n.Name, "reason": left.Reason, "key": n.BoundKey})
			if err := s.stopSigning(t, n.ID); err != nil {
				return err
			}
		}
		return nil
	})
	return err
}

// mayServeFor returns how long a node that is removed now might keep serving. Its departure counts as
// unconfirmed during that time. The period lasts until max_staleness has closed all of the node's routes. It
// is capped at keyring.LeftAfter, which is how long --wait waits for any other silent node.
//
// The result is 0 if the node reported a shutdown and another proxy in its region is still reporting. If the
// whole region is silent, the node may have restarted behind a partition.
func (s *Service) mayServeFor(v *state.View, n *keyring.Node) time.Duration {
	running := func(p *keyring.Node) bool { return p.HasRole(keyring.RoleProxy) && s.Reports.Live(p.ID) }
	if n.AuditLogEnd.Closed && slices.ContainsFunc(v.Keyring.NodesIn(n.Region), running) {
		return 0
	}

	report, ok := s.Reports.Get(n.ID)
	if !ok || state.RevisionOf(report.GetRevision()).Before(v.ConfigRevision) || len(v.Config.Routes) == 0 {
		return keyring.LeftAfter // the node may be serving different routes
	}

	var longest time.Duration
	for _, r := range v.Config.Routes {
		switch {
		case !v.Selects(n, r):
		case !r.RefusesAge(keyring.LeftAfter):
			return keyring.LeftAfter
		default:
			longest = max(longest, r.StalenessLimit())
		}
	}
	return longest
}

// confirmFormer updates the former record of a node that rejoins after being removed by its key's leave_after
// rule. It stores the end position of the old audit log and marks the departure as confirmed. An invalid
// proof of the former identity does not fail the join, because admission depends only on the provisioning
// key.
func (s *Service) confirmFormer(t *txn.Tx, body *iapmeshv1.JoinBody, successor *keyring.Node) error {
	if n := t.View.Keyring.Node(body.FormerNode); n == nil || !n.SignedFor(successor.ID, body.FormerSignature) {
		return nil
	}
	former, err := t.Node(body.FormerNode)
	if err != nil || !former.LeftByRule() {
		return err
	}
	if end := body.FormerAuditLogEnd; end != nil {
		s.Reports.HearAuditLogEnd(former.ID, end)
	}
	former.AuditLogEnd, former.UnconfirmedUntil = s.AuditLogEnd(former), time.Time{}
	t.Put(state.PutNode(former))
	return nil
}
