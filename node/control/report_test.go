package control_test

import (
	"context"
	"testing"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/cluster/fleet/report"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// idle starts a node process that reports once, and afterwards only when the leader prompts it.
func (w *fixture) idle(j *joiner) *process {
	w.t.Helper()
	p := w.process(j)
	p.in <- &iapmeshv1.ReportRequest{TakesPrompts: true, Report: &iapmeshv1.NodeReport{Version: "v1",
		AuditLogEnd: &iapmeshv1.AuditLogEnd{Run: audit.Run(5).String(), Size: 3}}}
	if answer := <-p.out; !answer.TakesBrief {
		w.t.Fatalf("response to the first report = %v, want TakesBrief set", answer)
	}
	return p
}

func (p *process) sendBriefReport(b *iapmeshv1.BriefReport) {
	p.in <- &iapmeshv1.ReportRequest{TakesPrompts: true, Brief: b}
}

func TestBriefReportKeepsNodeLiveWithoutCommit(t *testing.T) {
	t.Parallel()
	w := start(t)
	px := w.joined(w.boot, "px", "eu-west")
	p, joined := w.idle(px), w.written(state.NodePath(px.id()))

	for range 2 * keyring.LiveWithin / report.IdleEvery {
		w.clock.advance(report.IdleEvery + report.LookEvery)
		must.Do(t, w.Provision.KeepAuditLogEnds(t.Context(), w.view()))
		p.sendBriefReport(&iapmeshv1.BriefReport{Revision: state.RevisionProto(joined)})
		must.Do(t, p.awaitResponse())
	}

	got, _ := w.Reports.Get(px.id())
	if !w.Reports.Live(px.id()) || got.Version != "v1" || state.RevisionOf(got.Revision) != joined {
		t.Errorf("the leader's stored report = %v, want a live node with version v1 at its join revision", got)
	}
	if end := w.endInStatus(w.Controller, px); end.GetSize() != 3 || !end.At.AsTime().Equal(w.clock.now()) {
		t.Errorf("audit log end in the status = %v, want size 3 at the current time", end)
	}
	if w.written(state.NodePath(px.id())) != joined {
		t.Error("the idle node's record was rewritten, want no commit")
	}
}

func TestOnlyControlNodeReportsTriggerQuorumRound(t *testing.T) {
	t.Parallel()
	w := start(t)
	for j, control := range map[*joiner]bool{w.firstNode: true, w.joined(w.boot, "px", "eu-west"): false} {
		server, asked := w.server(callerIs(j), nil), false
		server.QuorumRound = func(context.Context) error {
			asked = true
			return nil
		}

		s := &reportStream{ctx: t.Context(), in: []*iapmeshv1.ReportRequest{{Report: &iapmeshv1.NodeReport{}}}}
		must.Do(t, server.Report(s))
		if asked != control || s.out[0].Pong.Stale == control {
			t.Errorf("control node = %v: quorum round = %v, response = %v; want a quorum round and a fresh pong only for a control node",
				control, asked, s.out[0])
		}
	}
}

func TestLeaderProbesIdleNodeProcessBeforeRejectingDuplicate(t *testing.T) {
	t.Parallel()
	w := start(t)
	px := w.joined(w.boot, "px", "eu-west")
	first, second := w.idle(px), w.process(px)
	second.sendReport()

	for {
		select {
		case m := <-first.out:
			if m.Prompt {
				first.sendBriefReport(&iapmeshv1.BriefReport{})
			}
		case <-second.out:
			t.Fatal("the leader accepted the second process, want it rejected while the first one responds")
		case err := <-second.ended:
			wantKind(t, "the second process", err, fault.Conflict, "another process is running as this node")
			return
		}
	}
}

func TestLeaderPromptsIdleNodesWhenSteppingDown(t *testing.T) {
	t.Parallel()
	w := newFixture(t)
	stop := w.lead(w.Controller)
	p := w.idle(w.joined(w.boot, "px", "eu-west"))

	stop()
	if m := <-p.out; !m.Prompt {
		t.Fatalf("message after the leader stepped down = %v, want a prompt", m)
	}

	p.sendBriefReport(&iapmeshv1.BriefReport{})
	wantKind(t, "the next report", p.awaitResponse(), fault.Unavailable, "")
}
