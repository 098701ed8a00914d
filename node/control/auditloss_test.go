package control_test

import (
	"context"
	"fmt"
	"testing"

	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/control"
	"github.com/iapmesh/iapmesh/node/control/txn"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// lossService is a service registrar that captures only the AuditLossService.
type lossService struct {
	iapmeshv1.AuditLossServiceServer
}

func (s *lossService) RegisterService(desc *grpc.ServiceDesc, impl any) {
	if desc == &iapmeshv1.AuditLossService_ServiceDesc {
		s.AuditLossServiceServer = impl.(iapmeshv1.AuditLossServiceServer)
	}
}

func TestAcceptedAuditLogLossIsStoredAndAudited(t *testing.T) {
	t.Parallel()
	w := start(t)
	before := w.source.Load().FeaturesInUse()
	var s lossService
	w.Register(&s, control.Local{})

	ctx := txn.WithCaller(t.Context(), "admin/ana")
	node, run := w.source.Load().Keyring.NodesByRegion()[0].ID, audit.Run(5).String()
	request := func(change func(*iapmeshv1.AcceptLossRequest, *iapmeshv1.LostRange)) *iapmeshv1.AcceptLossRequest {
		req := &iapmeshv1.AcceptLossRequest{Id: "0123456789abcdef", Reason: "a disk failed",
			Ranges: []*iapmeshv1.LostRange{{Node: node, Run: run, From: 10, ToRun: run, To: 30}}}
		change(req, req.Ranges[0])
		return req
	}

	type (
		req    = iapmeshv1.AcceptLossRequest
		ranged = iapmeshv1.LostRange
	)
	for says, change := range map[string]func(*req, *ranged){
		"reason":          func(r *req, _ *ranged) { r.Reason = " " },
		"id":              func(r *req, _ *ranged) { r.Id = "../node/x" },
		"0 ranges":        func(r *req, _ *ranged) { r.Ranges = nil },
		"must end after":  func(_ *req, r *ranged) { r.To = 10 },
		"audit run":       func(_ *req, r *ranged) { r.ToRun = "z" },
		"needs an end":    func(_ *req, r *ranged) { r.ToRun = audit.EndOfLog },
		"must be 1 to 50": func(r *req, _ *ranged) { r.Ranges = make([]*ranged, audit.MaxAccepted+1) },
	} {
		wantKind(t, says, errOf2(s.AcceptLoss(ctx, request(change))), fault.Invalid, says)
	}

	for range 2 {
		must.Do(t, errOf2(s.AcceptLoss(ctx, request(func(*req, *ranged) {}))))
	}
	wantKind(t, "the same id", errOf2(s.AcceptLoss(ctx, request(func(_ *req, r *ranged) { r.To++ }))),
		fault.Conflict, "another loss")

	list := func(ctx context.Context, after string) []*iapmeshv1.AcceptedLoss {
		resp, err := s.ListAcceptedLosses(ctx, &iapmeshv1.ListAcceptedLossesRequest{After: after})
		must.Do(t, err)
		return resp.Losses
	}
	if all := list(ctx, ""); len(all) != 1 || all[0].By != "admin/ana" || len(list(ctx, all[0].Id)) > 0 {
		t.Errorf("ListAcceptedLosses = %v, want one loss by admin/ana and no further page", all)
	}

	var recorded []string
	w.auditLog.mu.Lock()
	for _, r := range w.auditLog.records {
		if r.Detail["action"] == "audit.accept-loss" {
			recorded = append(recorded, r.Actor.Subject, r.Detail["records"], r.Detail["reason"])
		}
	}
	w.auditLog.mu.Unlock()
	if got := fmt.Sprint(recorded); got != "[admin/ana 20 a disk failed]" {
		t.Errorf("audit records of the accepted loss = %s, want [admin/ana 20 a disk failed]", got)
	}

	if used := w.source.Load().FeaturesInUse(); len(used) != len(before) {
		t.Errorf("features in use = %v, want them unchanged so that a rollback to 0.2 stays possible", used)
	}
}
