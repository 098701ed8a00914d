package auditpages

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/verify"
	"github.com/iapmesh/iapmesh/internal/text/escape"
	"github.com/iapmesh/iapmesh/node/console/internal/auditview"
	"github.com/iapmesh/iapmesh/node/console/internal/ui"
	"github.com/iapmesh/iapmesh/node/console/internal/web"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const proofWithin = time.Hour

const proofCacheKey = "proof"

// beginProof starts verifying the whole audit log on this node. It changes nothing, so viewers may run it.
func beginProof(r *web.Request) (string, error) {
	r.RecordSearch(audit.ActionExport, &iapmeshv1.FetchRequest{})

	env, view, token := r.Env, r.View, r.Token
	accepted, leaderErr := acceptedLosses(r)
	r.Cache.Refresh(r.Context(), proofCacheKey, func(ctx context.Context) (any, error) {
		ctx, cancel := context.WithTimeout(ctx, proofWithin)
		defer cancel()
		all, done := auditview.Aggregators(env, view)
		defer done()
		check := &verify.Check{Aggregators: all, Accepted: accepted}
		for _, a := range view.Keyring.Admins {
			check.Admins = append(check.Admins, state.AdminProto(a))
		}

		if leaderErr == nil {
			leaderErr = check.AwaitEnds(ctx, func() (*iapmeshv1.Status, error) { return statusFor(ctx, env, token) })
		}
		// The leader's status is unavailable, so fall back to the view, which has the audit log ends of stopped
		// nodes only.
		if leaderErr != nil {
			check.AsOf, check.Nodes = env.Now(), nil
			for _, n := range view.Keyring.AllNodesByRegion() {
				check.Nodes = append(check.Nodes, state.NodeProto(n))
			}
		}

		p := check.Prove(ctx)
		switch {
		case p.LossID == "" && leaderErr != nil && len(p.OpenEnds) > 0:
			p.Advice = "The leader did not report where the logs end. Check again later."
		case p.LossID != "" && leaderErr != nil:
			p.Advice = "The leader did not report whether an owner has accepted this loss. Check again later."
		case p.LossID != "":
			p.Advice += " An owner can accept the loss: iapmesh verify audit shows how."
		}
		return p, nil
	})
	return "/audit/proof", nil
}

// acceptedLosses fetches the accepted audit losses from the leader. It tries even if this node seems to be
// disconnected, though with a shorter timeout, because after a restart the leader can be reachable before the
// node knows the age of its view.
func acceptedLosses(r *web.Request) (accepted []*iapmeshv1.AcceptedLoss, err error) {
	within := web.ChangeTimeout
	if r.CutOff() {
		within = web.QueryTimeout
	}
	err = r.CallLeader(r.Context(), r.Token, within,
		func(ctx context.Context, conn grpc.ClientConnInterface, o ...grpc.CallOption) (err error) {
			accepted, err = verify.AcceptedLosses(ctx, iapmeshv1.NewAuditLossServiceClient(conn), o...)
			return err
		})
	return accepted, err
}

// statusFor fetches the full status on behalf of a session. Unlike web.Call, it can outlive the request.
func statusFor(ctx context.Context, env *web.Env, token string) (status *iapmeshv1.Status, err error) {
	err = env.CallLeader(ctx, token, web.ChangeTimeout,
		func(ctx context.Context, conn grpc.ClientConnInterface, o ...grpc.CallOption) error {
			resp, err := iapmeshv1.NewClusterServiceClient(conn).GetStatus(ctx, &iapmeshv1.GetStatusRequest{}, o...)
			status = resp.GetStatus()
			return err
		})
	return status, err
}

// lastProof summarizes the latest verification, or returns "" if there is none.
func lastProof(r *web.Request) string {
	cached := r.Cache.Last(proofCacheKey)
	if cached.At.IsZero() {
		return ""
	}
	return fmt.Sprintf("%s checked it %s. %s.", r.NodeName(r.NodeID), ui.OnTime(cached.At, r.Now()),
		verdictOf(cached.Value.(*verify.Proof)))
}

func verdictOf(p *verify.Proof) string {
	if !p.OK {
		return "Not verified: " + escape.Lines(p.Err.Error())
	}
	if !p.Complete {
		return "Incomplete: " + escape.Lines(verify.EndsText(p.OpenEnds))
	}

	records := uint64(0)
	for _, run := range p.Runs {
		records += run.Proved
	}
	if len(p.Acceptances) > 0 {
		return "No tampering found in " + ui.Count(records, "signed record") +
			". Other records were lost, and an owner accepted the loss"
	}
	if slices.ContainsFunc(audit.Report{Runs: p.Runs}.Findings(),
		func(f audit.Finding) bool { return f.Kind == audit.FindingDeleted }) {
		return "No tampering found in " + ui.Count(records, "signed record") + ". Older records were deleted"
	}
	return "No tampering or gaps found in " + ui.Count(records, "signed record")
}

func showProof(r *web.Request) (*web.Page, error) {
	cached := r.Cache.Last(proofCacheKey)
	data := struct {
		Notes []string
		Nodes *ui.Table
		Check *ui.Action
	}{Nodes: &ui.Table{ID: "nodes", Columns: []string{"Node", "Result", "Verified through", "#Signed records"}},
		Check: &ui.Action{URL: "/audit/proof", Do: "check", Text: "Check the whole log now",
			Note: r.NodeName(r.NodeID) + " reads all records from the aggregators. A large log takes minutes."}}
	s := &web.Page{Section: "Audit", Title: "Audit log verification", Live: true, Data: &data,
		Heading: "This node has not checked the audit log yet", Command: "iapmesh verify audit"}

	switch {
	case cached.Loading:
		s.Heading, s.Lead, data.Check = "The audit log is being checked", "You can leave this page.", nil
		return s, nil
	case cached.At.IsZero():
		return s, nil
	}

	p := cached.Value.(*verify.Proof)
	s.Heading = verdictOf(p)
	s.Lead = fmt.Sprintf("%s checked it %s. %s", r.NodeName(r.NodeID), ui.OnTime(cached.At, r.Now()), p.Advice)
	for _, a := range p.Aggregators {
		if a.Error != "" {
			data.Notes = append(data.Notes, ui.Sentence(a.Error))
		}
	}
	for _, a := range p.Acceptances {
		data.Notes = append(data.Notes, fmt.Sprintf("%s accepted a loss %s: %s", escape.Lines(a.By),
			ui.OnTime(a.At, r.Now()), escape.Lines(a.Reason)))
	}

	open := map[string]string{} // why the end of a node's log could not be verified
	for _, end := range p.OpenEnds {
		open[end.Node] = end.String()
	}
	for runs := p.Runs; len(runs) > 0; { // one row for each node's consecutive runs
		end := slices.IndexFunc(runs, func(run audit.RunReport) bool { return run.Node != runs[0].Node })
		if end < 0 {
			end = len(runs)
		}
		addProved(r, data.Nodes, runs[:end], open[runs[0].Node])
		delete(open, runs[0].Node)
		runs = runs[end:]
	}

	for _, end := range p.OpenEnds {
		if why, unlisted := open[end.Node]; unlisted { // the node has no stored records
			addProved(r, data.Nodes, []audit.RunReport{{Node: end.Node}}, why)
		}
	}

	data.Nodes.Rows, data.Nodes.Pages = web.Paginate(r, "skip", data.Nodes.Rows)
	return s, nil
}

func addProved(r *web.Request, t *ui.Table, runs []audit.RunReport, openEnd string) {
	proved, until := uint64(0), ui.Cell{}
	result, texts := ui.Cell{State: ui.Off, Text: "Nothing is signed yet"}, []string(nil)
	for _, run := range runs { // oldest first
		proved += run.Proved
		if run.Size > 0 {
			result, until.Text = ui.Cell{State: ui.OK, Text: "Verified"}, ui.ExactTime(run.At, r.Now())
		}
	}

	if openEnd != "" {
		result, texts = ui.Cell{State: ui.Warn, Text: "End not verified"}, []string{openEnd}
	}
	for _, f := range (audit.Report{Runs: runs}).Findings() {
		if f.Alarming() {
			result = ui.Cell{State: ui.Bad, Text: "Not verified"}
		}
		if !f.Lost {
			texts = append(texts, f.String())
		}
	}

	for _, l := range (audit.Report{Runs: runs}).Losses() {
		if l.Open() {
			texts = append(texts, "missing: "+l.String())
		} else {
			texts = append(texts, "accepted as lost: "+l.String())
		}
	}

	result.Small = r.HumanizeTimes(strings.Join(texts[:min(len(texts), 10)], "; "))
	t.Add(ui.Cell{Text: r.NodeName(runs[0].Node)}, result, until, ui.Cell{Text: ui.Number(proved)})
}
