package control

import (
	"context"
	"encoding/hex"
	"slices"
	"strconv"
	"strings"

	"google.golang.org/protobuf/proto"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/action"
	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/lazy"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/control/txn/receipt"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// lossPageBytes is the size at which a page of accepted losses is considered full.
const lossPageBytes = 1 << 20

// nodeID matches the IDs that keyring.NodeID generates.
var nodeID = lazy.MustCompile(`^n-[a-z2-7]{16}$`)

// auditLossServer stores accepted audit log losses in the replicated state. If they were stored in the audit
// log itself, they could expire or be lost in the next disk failure.
type auditLossServer struct {
	iapmeshv1.UnimplementedAuditLossServiceServer
	*Controller
}

// AcceptLoss implements AuditLossService. The leader does not verify that the records are actually missing,
// because accepting a loss has no effect on records that exist.
func (s *auditLossServer) AcceptLoss(
	ctx context.Context, req *iapmeshv1.AcceptLossRequest,
) (*iapmeshv1.AcceptLossResponse, error) {
	id, err := hex.DecodeString(req.Id)
	switch {
	case err != nil || len(id) != 8 || req.Id != strings.ToLower(req.Id):
		return nil, fault.New(fault.Invalid, "id %.40q: must have 16 hexadecimal digits", req.Id)
	case strings.TrimSpace(req.Reason) == "" || len(req.Reason) > keyring.MaxReason:
		return nil, fault.New(fault.Invalid, "reason: must have 1 to %d bytes", keyring.MaxReason)
	case len(req.Ranges) == 0 || len(req.Ranges) > audit.MaxAccepted:
		return nil, fault.New(fault.Invalid, "%d ranges: must be 1 to %d; split larger losses across several calls",
			len(req.Ranges), audit.MaxAccepted)
	}

	var loss *iapmeshv1.AcceptedLoss
	_, err = s.Act(ctx, "accept the loss of audit records", func(t *txn.Tx) error {
		have, err := t.Get(state.PrefixAuditLoss + req.Id)
		if err != nil {
			return err
		}

		if have == nil {
			loss = &iapmeshv1.AcceptedLoss{Id: req.Id, Ranges: req.Ranges, By: txn.Caller(ctx),
				At: state.Stamp(t.Now), Reason: req.Reason}
			recordLoss(t, loss)
			receipt.Complete(ctx, &iapmeshv1.AcceptLossResponse{Loss: loss})
			return putLoss(t, loss)
		}

		if loss, err = decodeLoss(*have); err == nil && !slices.EqualFunc(loss.Ranges, req.Ranges,
			func(a, b *iapmeshv1.LostRange) bool { return proto.Equal(a, b) }) {
			err = fault.New(fault.Conflict, "another loss has the id %s", req.Id)
		}
		return err
	})
	if err != nil {
		return nil, err
	}

	return &iapmeshv1.AcceptLossResponse{Loss: loss}, nil
}

func recordLoss(t *txn.Tx, loss *iapmeshv1.AcceptedLoss) {
	records := uint64(0)
	for _, r := range loss.Ranges {
		if r.Run == r.ToRun && !r.Unproved {
			records += r.To - r.From
		}
	}
	t.Record(action.AcceptLoss, loss.By, map[string]string{"id": loss.Id, "reason": loss.Reason,
		"ranges": strconv.Itoa(len(loss.Ranges)), "records": strconv.FormatUint(records, 10)})
}

func putLoss(t *txn.Tx, loss *iapmeshv1.AcceptedLoss) error {
	for _, r := range loss.Ranges {
		n := t.View.Keyring.Node(r.Node)
		if n == nil && nodeID.MatchString(r.Node) { // a restore or lost commits may have erased the node
			n = &keyring.Node{Name: r.Node, State: keyring.NodeLeft}
		}

		_, err := audit.ParseRun(r.ToRun)
		if err == nil && r.Run != "" {
			_, err = audit.ParseRun(r.Run)
		}
		switch {
		case err != nil:
			return err
		case n == nil:
			return fault.New(fault.NotFound, "no node %.60q", r.Node)
		case r.Run > r.ToRun || r.Run == r.ToRun && r.From >= r.To:
			return fault.New(fault.Invalid, "a range for node %s must end after it starts", n.Name)
		case r.ToRun == audit.EndOfLog && n.Trusted():
			return fault.New(fault.Invalid, "node %s is still writing records, so its range needs an end", n.Name)
		}
	}

	value, err := proto.Marshal(loss)
	if err != nil {
		return fault.New(fault.Invalid, "encode the loss: %w", err)
	}
	t.Put(store.Entry{Key: state.PrefixAuditLoss + loss.Id, Value: value})
	return nil
}

func decodeLoss(e store.Entry) (*iapmeshv1.AcceptedLoss, error) {
	loss := &iapmeshv1.AcceptedLoss{}
	if err := proto.Unmarshal(e.Value, loss); err != nil {
		return nil, fault.New(fault.Internal, "decode %s: %w", e.Key, err)
	}
	return loss, nil
}

// ListAcceptedLosses implements AuditLossService.
func (s *auditLossServer) ListAcceptedLosses(
	ctx context.Context, req *iapmeshv1.ListAcceptedLossesRequest,
) (*iapmeshv1.ListAcceptedLossesResponse, error) {
	if err := s.CatchUp(ctx); err != nil {
		return nil, err
	}
	entries, _, err := s.Store.List(ctx, state.PrefixAuditLoss)
	if err != nil {
		return nil, err
	}

	resp, size := &iapmeshv1.ListAcceptedLossesResponse{}, 0
	for _, e := range entries {
		if e.Key <= state.PrefixAuditLoss+req.After {
			continue
		}
		if resp.More = size >= lossPageBytes; resp.More {
			break
		}

		loss, err := decodeLoss(e)
		if err != nil {
			return nil, err
		}
		resp.Losses, size = append(resp.Losses, loss), size+len(e.Value)
	}
	return resp, nil
}
