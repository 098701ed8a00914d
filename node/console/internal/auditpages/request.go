package auditpages

import (
	"fmt"
	"net/url"
	"strings"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/text/escape"
	"github.com/iapmesh/iapmesh/internal/text/shell"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/access"
	"github.com/iapmesh/iapmesh/node/console/internal/auditview"
	"github.com/iapmesh/iapmesh/node/console/internal/policyview"
	"github.com/iapmesh/iapmesh/node/console/internal/ui"
	"github.com/iapmesh/iapmesh/node/console/internal/web"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

type requestPage struct {
	Again, Today ui.Cell
	Notes        []string
	Advice       []string
	Nearest      string
	Conditions   *ui.Table
	Others       *ui.Table
	Facts        []ui.Cell
	Links        []ui.Cell
}

// showRequest explains why a request was allowed or refused.
func showRequest(r *web.Request) (*web.Page, error) {
	r.RecordSearch(audit.ActionSearch, &iapmeshv1.QueryRequest{RequestId: r.PathValue("request")})

	r.NeedsLeader = true
	mesh, done := auditview.Mesh(r)
	defer done()
	e, err := mesh.Explain(r.Context(), r.PathValue("request"))
	if err != nil {
		return nil, err
	}
	auditview.UseProtocolTerms(r, e)

	// An unchanged result gets no color, because green above a refusal would read as "allowed".
	states := map[access.Result]string{access.Different: ui.Bad, access.Unknown: ui.Warn}
	data := requestPage{Again: ui.Cell{Text: policyview.NameRules(r, r.Humanize(e.Again.Text)),
		State: states[e.Again.Result]},
		Today:      ui.Cell{Text: policyview.NameRules(r, r.Humanize(e.Today.Text))},
		Conditions: &ui.Table{Columns: []string{"The policy requires", "The request had", "Matches"}},
		Others:     &ui.Table{Columns: []string{"Policy", "Effect", "Applies", "Why"}}}
	for _, text := range e.Notes {
		data.Notes = append(data.Notes, r.Humanize(text))
	}
	for _, text := range e.Advice {
		data.Advice = append(data.Advice, policyview.NameRules(r, escape.Lines(text)))
	}

	for i, rule := range e.Rules {
		if i > 0 {
			data.Others.Add(policyview.PolicyCell(r, rule.Policy), policyview.EffectCell(rule.Deny),
				ui.YesOrNo(rule.Applies, ui.Off), ui.Cell{Text: policyview.Text(rule.Why)})
			continue
		}
		data.Nearest = "Closest matching policy: " + policyview.NameRules(r, rule.Policy)
		if rule.Applies {
			data.Nearest = "Deciding policy: " + policyview.NameRules(r, rule.Policy)
		}
		if id := policyview.PolicyCell(r, rule.Policy).Small; id != "" {
			data.Conditions.Caption = "In the CLI, this policy is named " + id + "."
		}
		for _, c := range rule.Conditions {
			data.Conditions.Add(ui.Cell{Text: policyview.Text(c.Asks)}, ui.Cell{Text: ui.DurationsInWords(c.Had)},
				ui.YesOrNo(c.Met, ui.Bad))
		}
	}

	for _, f := range e.Facts {
		isID := len(f.Value) > 20 && !strings.ContainsAny(f.Value, " @")
		if f.Value == e.Record.Reason {
			f.Value = policyview.Reason(r, f.Value)
		}
		data.Facts = append(data.Facts, ui.Cell{Label: strings.ToUpper(f.Name[:1]) + f.Name[1:],
			Text: r.Humanize(f.Value), Code: isID, Copy: f.Value == e.Record.RequestID})
	}

	record := e.Record
	if e.Recorded {
		data.Links = append(data.Links,
			ui.Cell{Text: "Show its activity",
				Link: ui.EventsURL("all", "request", url.QueryEscape(record.RequestID))})
	}
	if e.Recorded && r.HasRole(keyring.Owner) {
		data.Links = append(data.Links, ui.Cell{Text: "Show the recording", Link: recordingLink(record.RequestID)})
	}
	if record.Actor.Subject != "" {
		data.Links = append(data.Links,
			ui.Cell{Text: "What this user can access", Link: ui.UserURL(record.Actor.Subject)})
	}
	if r.View.Config.Route(record.Route) != nil {
		data.Links = append(data.Links,
			ui.Cell{Text: "Who can access " + record.Route, Link: ui.RouteURL(record.Route)})
	}

	return &web.Page{Section: "Audit", Title: "Request details", Data: data,
		Heading: policyview.NameRules(r, escape.Lines(e.Headline)),
		Lead: fmt.Sprintf("%s, %s, in %s.", escape.Lines(e.Request), ui.ExactTime(record.Time, r.Now()),
			record.Region),
		Command: "iapmesh explain " + shell.Operand(record.RequestID)}, nil
}
