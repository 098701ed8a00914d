package meshpages

import (
	"fmt"
	"strings"

	"github.com/iapmesh/iapmesh/cluster/health"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/diag/warn"
	"github.com/iapmesh/iapmesh/internal/text/escape"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/console/internal/statusview"
	"github.com/iapmesh/iapmesh/node/console/internal/ui"
	"github.com/iapmesh/iapmesh/node/console/internal/web"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

func nodeState(r *web.Request, n *keyring.Node) ui.Cell {
	s := r.NodeStatus(n)
	switch condition := health.ConditionOf(n.State == keyring.NodeActive, s); {
	case n.State == keyring.NodeEnrolled:
		return ui.Cell{State: ui.Off, Text: "joining"}
	case web.IsGone(n):
		return ui.Cell{State: ui.Off, Text: string(n.State)}
	case condition == health.Inactive:
		return ui.Cell{State: ui.Bad, Text: string(n.State)}
	case r.NoLeader && s.GetLive():
		return ui.Cell{State: ui.OK, Text: "running"}
	case r.NoLeader:
		return ui.Cell{State: ui.Off, Text: "unknown"}
	case s.GetCutOff():
		return ui.Cell{State: ui.Bad, Text: "running, but cut off"}
	case condition == health.Silent:
		return ui.Cell{State: ui.Bad, Text: strings.ToLower(ui.NoResponse(s.GetReportedAt(), r.Now()))}
	case condition == health.Unreachable:
		return ui.Cell{State: ui.Bad, Text: "unreachable"}
	case condition == health.Draining:
		return ui.Cell{State: ui.Warn, Text: health.DrainingText(s)}
	case condition == health.Behind:
		return ui.Cell{State: ui.Warn, Text: ui.Count(s.Behind, "change") + " behind"}
	}
	return ui.Cell{State: ui.OK, Text: "in sync"}
}

// nodeProblems describes a node's outage, or returns nil if the node is healthy.
func nodeProblems(r *web.Request, n *keyring.Node) []ui.Problem {
	s := r.NodeStatus(n)
	p := ui.Problem{Link: ui.Cell{Text: "Show " + n.Name, Link: "/nodes/" + n.ID}}
	switch {
	case r.NoLeader || web.IsGone(n) || n.State == keyring.NodeEnrolled:
		return nil
	case n.State == keyring.NodeQuarantined:
		p.Title, p.Do = n.Name+" is quarantined", "inspect its machine, then release or revoke the node."
	case s.GetCutOff():
		a := warn.AdviceAbout(&iapmeshv1.Warning{CutOff: true})
		p.Title, p.Meaning, p.Do = strings.Replace(a.Title, "%s", n.Name, 1), a.Meaning, a.Do
		_, p.Urgent = outageImpact(r, n)
		return []ui.Problem{p}
	case !web.IsResponding(n, s):
		p.Title, p.Do = n.Name+" is not responding", "restart the node. If its machine is permanently gone, "+
			"remove the node."
		if s.GetReportedAt() != nil {
			p.Title = n.Name + " has not responded for " + ui.Duration(r.Now().Sub(s.ReportedAt.AsTime()))
		}
	case s.Unreached:
		p.Title, p.Do = "The leader cannot reach "+n.Name,
			"check that other nodes can connect to "+n.Addresses.Mesh+"."
	default:
		return nil
	}

	p.Meaning, p.Urgent = outageImpact(r, n)
	return []ui.Problem{p}
}

// outageImpact describes how a node's outage affects the mesh.
func outageImpact(r *web.Request, n *keyring.Node) (impact string, urgent bool) {
	var others, parts []string
	for _, o := range r.View.Keyring.ProxiesIn(n.Region) {
		if o != n && web.IsResponding(o, r.NodeStatus(o)) {
			others = append(others, o.Name)
		}
	}

	switch {
	case !n.HasRole(keyring.RoleProxy) || web.IsResponding(n, r.NodeStatus(n)):
	case len(others) == 0:
		parts, urgent = append(parts, "No other proxy serves "+n.Region+". Users there may be "+
			"unable to connect."), true
	case len(others) == 1:
		parts = append(parts, others[0]+" is the only proxy serving "+n.Region+". If it stops, users "+
			"there cannot connect.")
	default:
		parts = append(parts, ui.Count(len(others), "proxy")+" still serve "+n.Region+".")
	}

	if engine := r.Status().Engine; n.HasRole(keyring.RoleControl) && engine.GetName() == "raft" {
		if spare := health.QuorumOf(r.Status()).Spare; spare > 0 {
			parts = append(parts, "The mesh can lose "+ui.Count(spare, "more control node")+".")
		} else {
			parts = append(parts, "If one more control node stops, the mesh loses quorum and cannot accept changes.")
		}
	} else if n.HasRole(keyring.RoleControl) {
		parts = append(parts, "It cannot become the leader.")
	}

	if n.HasRole(keyring.RoleAggregator) {
		parts = append(parts, "The audit records stored on it are unavailable.")
	}
	return strings.Join(parts, " "), urgent
}

var roleWords = map[keyring.Role]struct{ one, many string }{ // read-only
	keyring.RoleControl:    {"a control node", "control nodes"},
	keyring.RoleProxy:      {"a proxy", "proxies"},
	keyring.RoleAggregator: {"an aggregator", "aggregators"},
}

// rolesText lists a node's roles, as in "a control node and a proxy".
func rolesText(n *keyring.Node) string {
	if n.Private {
		return "a private proxy"
	}
	var out []string
	for _, r := range []keyring.Role{keyring.RoleControl, keyring.RoleProxy, keyring.RoleAggregator} {
		if n.HasRole(r) {
			out = append(out, roleWords[r].one)
		}
	}
	return ui.List(out)
}

type nodePage struct {
	Problems []ui.Problem
	Facts    []ui.Cell
	Actions  []ui.Action
	Needs    string
}

func showNode(r *web.Request) (*web.Page, error) {
	n, err := r.View.Keyring.FindNode(r.PathValue("node"))
	if err != nil {
		return nil, err
	}
	r.StatusRegion = n.Region
	now, path := r.Now(), "/nodes/"+n.ID

	data := nodePage{Problems: nodeProblems(r, n), Facts: nodeFacts(r, n)}
	if len(data.Problems) > 0 {
		data.Problems[0].Link = ui.Cell{} // it leads to this page
	}
	data.Problems = append(data.Problems, statusview.Problems(r, diag.Node, n.ID)...)

	switch {
	case n.State == keyring.NodeRevoked:
	case !r.HasRole(keyring.Operator):
		data.Needs = r.RoleHint(keyring.Operator, "quarantine and release nodes")
	case n.State == keyring.NodeQuarantined:
		data.Actions = append(data.Actions, ui.Action{URL: path, Do: "release", Text: "Release " + n.Name,
			Note: "The node rejoins automatically and resumes serving."})
		fallthrough
	default:
		text := "Revoke it…"
		if n.Trusted() {
			text = "Quarantine, remove or revoke it…"
		}
		data.Actions = append(data.Actions, ui.Action{URL: path + "/stop", Class: ui.DangerButton,
			Text: text, Note: "You can review the impact first."})
	}
	data.Actions = append(data.Actions, ui.Action{URL: "/audit?q=" + n.ID, Class: "quiet",
		Text: "Show its audit log"})

	return &web.Page{Section: "Nodes", Title: "Node " + n.Name, Heading: n.Name,
		State: nodeState(r, n), Live: true, Data: data,
		Lead: fmt.Sprintf("%s in %s. It joined %s.", ui.Capitalize(rolesText(n)), n.Region,
			ui.OnTime(n.EnrolledAt, now)),
		Command: "iapmesh describe node " + n.Name}, nil
}

func nodeFacts(r *web.Request, n *keyring.Node) []ui.Cell {
	facts := []ui.Cell{{Label: "Roles", Badges: roleBadges(n.Roles, n.Private)}}
	now := r.Now()
	s := r.NodeStatus(n)
	if web.IsGone(n) && !r.NoLeader {
		resp, _ := web.Call(r, iapmeshv1.NewNodeServiceClient, iapmeshv1.NodeServiceClient.GetNode,
			&iapmeshv1.GetNodeRequest{Node: n.ID}) // on error, the page omits the node's last report
		s = resp.GetNode()
	}

	if s.GetReport() != nil {
		facts = append(facts, ui.Cell{Label: "Last contact", Text: ui.Time(s.ReportedAt.AsTime(), now)},
			ui.Cell{Label: "Requests", Text: fmt.Sprintf("%.1f per second", s.Report.RequestsPerSecond)},
			ui.Cell{Label: "Sessions", Text: ui.Number(s.Report.Sessions) + " in the last few minutes"},
			ui.Cell{Label: "Version", Text: escape.Lines(s.Report.Version)})
		if newest := newestVersion(r); isOlder(s.Report.Version, newest) {
			version := &facts[len(facts)-1]
			version.Badges, version.Small = []string{olderRelease}, "Other nodes run "+escape.Lines(newest)
		}
	}
	if text := s.GetLeaving(); text != "" {
		facts = append(facts, ui.Cell{Label: "Leaving", Text: ui.Capitalize(r.Humanize(text))})
	}
	if n.Reason != "" {
		facts = append(facts,
			ui.Cell{Label: "Reason", Text: escape.Lines(n.Reason), Small: ui.Time(n.StateSince, now)})
	}

	if k := r.View.Keyring.Keys[n.ProvisioningKey]; k != nil {
		facts = append(facts, ui.Cell{Label: "Joined with", Text: "the key " + k.Name, Link: "/keys/" + k.ID})
	}
	if k := r.View.Keyring.Keys[n.BoundKey]; k != nil && n.BoundKey != n.ProvisioningKey {
		facts = append(facts, ui.Cell{Label: "Bound to", Text: "the key " + k.Name, Link: "/keys/" + k.ID,
			Small: k.ID})
	}
	if by := n.Voucher; by != nil {
		facts = append(facts, ui.Cell{Label: "Vouched for", Text: escape.Lines(by.Subject),
			Small: "by " + escape.Lines(by.Issuer)})
	}
	facts = append(facts, ui.Cell{Label: "Certificate", Text: "until " + ui.Time(n.CertExpiresAt, now)})
	return append(append(facts, addressFacts(r, n)...), ui.Cell{Label: "ID", Text: n.ID, Code: true})
}

// addressFacts returns a node's address or, for a node that dials out, its connections.
func addressFacts(r *web.Request, n *keyring.Node) []ui.Cell {
	if !n.Addresses.DialOut {
		return []ui.Cell{{Label: "Address", Text: n.Addresses.Mesh, Code: true}}
	}

	s := r.NodeStatus(n)
	report := s.GetReport().GetDialOut()
	if report == nil || !web.IsResponding(n, s) {
		return []ui.Cell{{Label: "Dials out", Text: "its connections are unknown"}}
	}
	facts := []ui.Cell{{Label: "Dials out", Text: health.Connected(report)}}
	if report.Entrance != "" {
		facts = append(facts, ui.Cell{Label: "Entrance", Text: escape.Lines(report.Entrance), Code: true})
	}

	for _, l := range report.Links {
		if to := r.View.Keyring.Nodes[l.NodeId]; to != nil {
			fact := ui.Cell{Label: "To " + to.Name, State: ui.OK, Text: "connected"}
			if l.Error != "" {
				fact.State, fact.Text, fact.Small = ui.Bad, "not connected", escape.Lines(l.Error)
			}
			if l.Relayed {
				fact.State, fact.Text = ui.OK, "through a relay"
			}
			facts = append(facts, fact)
		}
	}
	return facts
}
