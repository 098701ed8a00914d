package restore

import (
	"context"
	"fmt"
	"slices"
	"strconv"
	"sync"

	"google.golang.org/protobuf/proto"

	"github.com/iapmesh/iapmesh/audit/action"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/names"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// ReportDenials applies denials that a node knows about and the restored state lacks, until an administrator
// confirms the restore. Denials can only restrict access. The node authenticates by signing with its node key
// for this connection, so it can report even if the restore quarantined or removed it. A report cannot deny
// the administrator who signed the restore, because they must be able to confirm it.
//
// A node that joined after the snapshot has no record. If the leader has verified its certificate, most of
// its denials are applied. The rest are only shown to the owner, as are denials that arrive after the
// confirmation or from an unverified caller.
func (s *Service) ReportDenials(
	ctx context.Context, req *iapmeshv1.ReportDenialsRequest, ekm [32]byte,
) (*iapmeshv1.ReportDenialsResponse, error) {
	if _, err := s.RequireLeader(); err != nil {
		return nil, err
	}
	if len(req.Body) > keyring.MaxReportedDenials {
		return nil, fault.New(fault.Invalid, "report denials: %d bytes, expected at most %d", len(req.Body),
			keyring.MaxReportedDenials)
	}

	body := &iapmeshv1.DenialReport{}
	if err := proto.Unmarshal(req.Body, body); err != nil {
		return nil, fault.New(fault.Invalid, "report denials: the message cannot be decoded")
	}

	v, err := s.View()
	if err != nil {
		return nil, err
	}
	if body.NodeEpoch != 0 || body.Refusal != "" {
		return &iapmeshv1.ReportDenialsResponse{}, s.noteRefusal(&v.Keyring.Contents, body, req, ekm)
	}

	denials := state.DenialsOf(body.Denials)
	for i := range denials {
		if err := checkReportedDenials(&denials[i]); err != nil {
			return nil, err
		}
		denials[i].Source = "node/" + body.NodeId
	}

	report := &signedReport{body, req, ekm}
	if v.Keyring.Node(body.NodeId) == nil {
		return &iapmeshv1.ReportDenialsResponse{}, s.handleUnlisted(ctx, &v.Keyring.Contents, report, denials)
	}
	if err := s.applyDenials(ctx, &v.Keyring.Contents, report, denials); err != nil {
		return nil, err
	}
	if body.Last {
		s.restoredDenials.markFinished(body)
	}

	if v, err = s.View(); err != nil {
		return nil, err
	}
	return &iapmeshv1.ReportDenialsResponse{Revision: state.RevisionProto(v.Revision)}, nil
}

// signedReport is a decoded denial report with the data needed to verify its signature.
type signedReport struct {
	body *iapmeshv1.DenialReport
	req  *iapmeshv1.ReportDenialsRequest
	ekm  [32]byte
}

// handleUnlisted handles a report from a caller that has no node record.
func (s *Service) handleUnlisted(
	ctx context.Context, c *keyring.Contents, report *signedReport, denials []keyring.Denial,
) error {
	body := report.body
	unproved := s.verifyReporter(c, body.NodeId, report.req, report.ekm)
	wellFormed := len(body.NodeId) == len(s.NodeID) && names.Valid("node", body.NodeId) == nil
	switch {
	case unproved != nil && (!wellFormed || c.Unconfirmed() == nil):
		return unproved
	case c.Restoration == nil || c.Restoration.Statement.NewEpoch != body.Epoch:
		return fault.New(fault.Conflict, "report denials: the last restore did not begin epoch %d", body.Epoch)
	}

	if unproved == nil && c.Unconfirmed() != nil {
		applied := slices.DeleteFunc(slices.Clone(denials), stopsNodes)
		if err := s.applyDenials(ctx, c, report, applied); err != nil && !fault.Is(err, fault.Exhausted) {
			return err
		}
	}
	return s.noteClaims(body, denials, unproved == nil)
}

// applyDenials commits the changes that a report's denials require.
func (s *Service) applyDenials(
	ctx context.Context, c *keyring.Contents, report *signedReport, denials []keyring.Denial,
) error {
	if err := s.mayReport(c, report); err != nil {
		return err
	}

	id := report.body.NodeId
	budget := denialSource{id, report.body.Epoch}
	if c.Node(id) == nil {
		// Unknown nodes share one budget, because anyone with a CA key can create any number of them.
		budget.node = ""
	}
	if s.restoredDenials.add(budget, 0) >= s.maxRestoredDenials {
		s.Logger.Error("a node reported more denials than the limit allows: check the node",
			"peer", id, "records", s.maxRestoredDenials)
		return fault.New(fault.Exhausted,
			"report denials: node %s has added %d records and cannot add more until the restore is confirmed", id,
			s.maxRestoredDenials)
	}

	for more := true; more; {
		var err error
		if more, err = s.denialReportBatch(ctx, report, budget, denials); err != nil {
			return err
		}
	}
	return nil
}

// denialReportBatch commits the next batch of changes that the denials require.
func (s *Service) denialReportBatch(
	ctx context.Context, report *signedReport, budget denialSource, denials []keyring.Denial,
) (more bool, err error) {
	body, writes := report.body, 0
	at, err := s.Act(ctx, "report denials", func(t *txn.Tx) error {
		contents := &t.View.Keyring.Contents
		if err := s.mayReport(contents, report); err != nil {
			return err
		}
		r, err := t.Restoration()
		if err != nil {
			return err
		}
		standbys, err := s.standbys(t, r)
		if err != nil {
			return err
		}

		plan := keyring.PlanRestore(keyring.RestoreFacts{Present: contents, Snapshot: contents, Denials: denials,
			Restoration: r, Standbys: standbys, DenyOnly: true, Now: t.Now})
		all := recordWrites(contents, &plan)
		batch := firstBatch(contents, all)
		writes, more = len(batch), len(all) > len(batch)

		listed := len(r.Refused)
		for _, d := range plan.Refused {
			repeated := d.Kind == keyring.DenyNode && contents.Node(d.Value) == nil && refusesNode(r, d.Value)
			if d.Source != keyring.FromState && !repeated {
				r.Refused = append(r.Refused, d)
			}
		}
		r.Refused = capRefused(r.Refused)
		if writes == 0 && len(r.Refused) == listed {
			return nil
		}

		for _, e := range batch {
			if _, err := t.Get(e.Key); err != nil {
				return err
			}
			t.Put(e)
		}
		t.Put(state.PutRestoration(r))
		t.Record(action.ReportDenials, "node/"+body.NodeId, map[string]string{"records": strconv.Itoa(writes)})
		return nil
	})

	if err == nil && writes > 0 {
		s.restoredDenials.add(budget, writes)
		s.Logger.Warn("a node reported revocations that are missing from the restored state",
			"peer", body.NodeId, "records",
			writes, "revision", at.String())
	}
	return more, err
}

// mayReport returns an error unless the report is authentic and its restore is awaiting confirmation. The
// check is repeated inside each commit.
func (s *Service) mayReport(contents *keyring.Contents, report *signedReport) error {
	body := report.body
	if err := s.verifyReporter(contents, body.NodeId, report.req, report.ekm); err != nil {
		return err
	}
	if r := contents.Unconfirmed(); r == nil || r.Statement.NewEpoch != body.Epoch {
		return fault.New(fault.Conflict,
			"report denials: no restore in epoch %d is awaiting confirmation", body.Epoch)
	}
	return nil
}

// verifyReporter checks that the node with the given ID signed the report for this connection, and that the
// node is not revoked.
func (s *Service) verifyReporter(
	c *keyring.Contents, id string, req *iapmeshv1.ReportDenialsRequest, ekm [32]byte,
) error {
	n := c.Node(id)
	if n == nil && c.Restoration != nil && !refusesNode(c.Restoration, id) {
		n = s.UnknownNode(id)
	}
	if n == nil || n.State == keyring.NodeRevoked {
		return fault.New(fault.Denied, "report denials: node %.64q is unknown or may not report", id)
	}
	return keyring.VerifyDenialReport(n.PublicKey, ekm, req.Body, req.Signature)
}

// restoredDenials counts the records that each node's reports have added in each epoch, so that a compromised
// node cannot fill the state while a restore awaits confirmation. It also tracks which nodes have finished
// reporting. Nodes repeat their reports to each new leader.
type restoredDenials struct {
	mu       sync.Mutex
	records  map[denialSource]int  // guarded by mu
	finished map[denialSource]bool // guarded by mu
	// refusals holds each node's reason for rejecting the restore, by node ID. It is guarded by mu.
	refusals map[string]refusal
}

type denialSource struct {
	node  string
	epoch uint64
}

func (r *restoredDenials) add(k denialSource, records int) (all int) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.records == nil {
		r.records = map[denialSource]int{}
	}
	r.records[k] += records
	return r.records[k]
}

func (r *restoredDenials) markFinished(by *iapmeshv1.DenialReport) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.finished == nil {
		r.finished = map[denialSource]bool{}
	}
	r.finished[denialSource{by.NodeId, by.Epoch}] = true
}

// unreported returns the IDs of the given nodes that have not finished reporting their denials. It returns
// nil for a restore into a running mesh, because those nodes have followed the state all along and know no
// additional denials.
func (r *restoredDenials) unreported(of *keyring.Restoration, nodes []keyring.HeldNode) []string {
	if of.Statement.SeedNode == "" {
		return nil
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	var out []string
	for _, n := range nodes {
		if !r.finished[denialSource{n.ID, of.Statement.NewEpoch}] {
			out = append(out, n.ID)
		}
	}
	return out
}

// checkReportedDenials validates a reported denial and limits its size, because it will be stored in the
// replicated state.
func checkReportedDenials(d *keyring.Denial) error {
	if len(d.Value) == 0 || len(d.Value) > 512 {
		return fault.New(fault.Invalid, "report denials: a value has %d bytes, expected 1 to 512", len(d.Value))
	}

	if kind, ok := d.Kind.RevocationKind(); ok {
		at := d.At
		if at.IsZero() {
			return fault.New(fault.Invalid, "report denials: a revocation has no timestamp")
		}
		if _, err := keyring.NewRevocation(keyring.RevocationRequest{Kind: kind, Value: d.Value,
			Block: d.Block && kind != keyring.RevokeSession, Reason: d.Reason, By: d.By, Now: at}); err != nil {
			return fmt.Errorf("report denials: %w", err)
		}
	}

	if len(d.Reason) > keyring.MaxReason || len(d.By) > keyring.MaxBy {
		return fault.New(fault.Invalid, "report denials: a reason has %d bytes, expected at most %d", len(d.Reason),
			keyring.MaxReason)
	}
	return nil
}
