package meshpages

import (
	"cmp"
	"fmt"
	"maps"
	"net/url"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/health"
	"github.com/iapmesh/iapmesh/internal/text/joincommand"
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
	case s.Node == nil:
		return ui.Cell{State: ui.OK, Text: "running"}
	case condition == health.Unreachable:
		return ui.Cell{State: ui.Bad, Text: "unreachable"}
	case condition == health.Behind:
		return ui.Cell{State: ui.Warn, Text: ui.Count(s.Behind, "change") + " behind"}
	}
	return ui.Cell{State: ui.OK, Text: "up to date"}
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
		a := health.AdviceAbout(&iapmeshv1.Warning{CutOff: true})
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
func outageImpact(r *web.Request, n *keyring.Node) (meaning string, urgent bool) {
	var others, parts []string
	voting := 0
	for _, o := range r.View.Keyring.ProxiesIn(n.Region) {
		if o != n && web.IsResponding(o, r.NodeStatus(o)) {
			others = append(others, o.Name)
		}
	}
	for _, o := range r.View.Keyring.ControlNodes() {
		if s := r.NodeStatus(o); web.IsResponding(o, s) && s.Voter && (s.Leader || !s.Unreached) {
			voting++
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
		if spare := voting - int(engine.Members)/2 - 1; spare > 0 {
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
	heading := n.Name + ": " + nodeState(r, n).Text
	if len(data.Problems) > 0 {
		heading = data.Problems[0].Title
		data.Problems[0].Title, data.Problems[0].Link = "What this means", ui.Cell{}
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

	return &web.Page{Section: "Nodes", Title: "Node " + n.Name, Heading: heading, Live: true, Data: data,
		Lead: fmt.Sprintf("%s in %s. It joined %s.", ui.Capitalize(rolesText(n)), n.Region,
			ui.OnTime(n.EnrolledAt, now)),
		Command: "iapmesh describe node " + n.Name}, nil
}

func nodeFacts(r *web.Request, n *keyring.Node) []ui.Cell {
	var facts []ui.Cell
	now := r.Now()
	s := r.NodeStatus(n)
	if web.IsGone(n) && !r.NoLeader {
		resp, _ := web.Call(r, iapmeshv1.NewNodeServiceClient, iapmeshv1.NodeServiceClient.GetNode,
			&iapmeshv1.GetNodeRequest{Node: n.ID}) // on error, the page omits the node's last report
		s = resp.GetNode()
	}

	if s.GetReport() != nil {
		facts = append(facts, ui.Cell{Label: "Last seen", Text: ui.Time(s.ReportedAt.AsTime(), now)},
			ui.Cell{Label: "Requests", Text: fmt.Sprintf("%.1f per second", s.Report.RequestsPerSecond)},
			ui.Cell{Label: "Sessions", Text: ui.Number(s.Report.Sessions) + " in the last few minutes"},
			ui.Cell{Label: "Version", Text: ui.Printable(s.Report.Version)})
	}
	if text := s.GetLeaving(); text != "" {
		facts = append(facts, ui.Cell{Label: "Leaving", Text: ui.Capitalize(r.Humanize(text))})
	}
	if n.Reason != "" {
		facts = append(facts,
			ui.Cell{Label: "Reason", Text: ui.Printable(n.Reason), Small: ui.Time(n.StateSince, now)})
	}

	if k := r.View.Keyring.Keys[n.ProvisioningKey]; k != nil {
		facts = append(facts, ui.Cell{Label: "Joined with", Text: "the key " + k.Name, Link: "/keys/" + k.ID})
	}
	if by := n.Voucher; by != nil {
		facts = append(facts, ui.Cell{Label: "Vouched for", Text: ui.Printable(by.Subject),
			Small: "by " + ui.Printable(by.Issuer)})
	}
	facts = append(facts, ui.Cell{Label: "Certificate", Text: "until " + ui.Time(n.CertExpiresAt, now)})
	return append(append(facts, addressFacts(r, n)...), ui.Cell{Label: "Id", Text: n.ID, Code: true})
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
		facts = append(facts, ui.Cell{Label: "Entrance", Text: ui.Printable(report.Entrance), Code: true})
	}

	for _, l := range report.Links {
		if to := r.View.Keyring.Nodes[l.NodeId]; to != nil {
			fact := ui.Cell{Label: "To " + to.Name, State: ui.OK, Text: "connected"}
			if l.Error != "" {
				fact.State, fact.Text, fact.Small = ui.Bad, "not connected", ui.Printable(l.Error)
			}
			if l.Relayed {
				fact.State, fact.Text = ui.OK, "through a relay"
			}
			facts = append(facts, fact)
		}
	}
	return facts
}

func releaseNode(r *web.Request) (string, error) {
	if r.PostFormValue("do") != "release" {
		return "", web.ErrUnknownAction
	}
	resp, err := web.Call(r, iapmeshv1.NewNodeServiceClient, iapmeshv1.NodeServiceClient.ReleaseNode,
		&iapmeshv1.ReleaseNodeRequest{Node: r.PathValue("node")})
	return web.RolloutURL("/nodes/"+resp.GetNode().GetId(), resp.GetRollout()), err
}

func confirmStopNode(r *web.Request) (*web.Page, error) {
	r.NeedsLeader = true
	n, err := r.View.Keyring.FindNode(r.PathValue("node"))
	if err != nil {
		return nil, err
	}

	preview, err := web.Call(r, iapmeshv1.NewLineageServiceClient,
		iapmeshv1.LineageServiceClient.PreviewNodeRevocation,
		&iapmeshv1.PreviewNodeRevocationRequest{Node: n.ID})
	if err != nil {
		return nil, err
	}
	blast := preview.Blast
	// Removing a node does not end the sessions that it issued.
	served := &iapmeshv1.BlastRadius{Routes: blast.Routes, Refusal: blast.Refusal}
	data := ui.Confirmation{URL: "/nodes/" + n.ID + "/stop", Reason: r.Reason(),
		Needs: r.RoleHint(keyring.Operator, "stop nodes"),
		Back:  ui.Cell{Text: "Cancel and go back to " + n.Name, Link: "/nodes/" + n.ID}}

	offer := func(choice ui.Choice, possible bool, role keyring.AdminRole, button ui.Action) {
		switch {
		case !possible:
			return
		case !r.HasRole(role):
			choice.Effects = append(choice.Effects, ui.Cell{Text: "Only " + string(role) + "s can do this."})
		case blast.Refusal == "":
			choice.Button = &button
		}
		data.Choices = append(data.Choices, choice)
	}

	offer(ui.Choice{Title: "You are not sure about the machine",
		Description: "The node stops until you release it.",
		Effects:     effectsOf(r, blast)}, n.Trusted(), keyring.Operator,
		ui.Action{Do: "quarantine", Text: "Quarantine " + n.Name, Class: ui.DangerButton})
	offer(ui.Choice{Title: "The machine is permanently gone",
		Description: "The node leaves the mesh, which frees its slot.",
		Effects:     append(effectsOf(r, served), exportLosses(blast)...)}, n.Trusted(), keyring.Owner,
		ui.Action{Do: "remove", Text: "Remove " + n.Name + " from the mesh", Class: ui.ConfirmButton})
	offer(ui.Choice{Title: "The machine may be compromised", Description: "The node can never rejoin.",
		Effects: slices.Concat(effectsOf(r, blast), secretsToReplace(blast), exportLosses(blast))},
		n.State != keyring.NodeRevoked, keyring.Owner,
		ui.Action{Do: "revoke", Text: "Revoke " + n.Name + " permanently", Class: ui.ConfirmButton})

	return &web.Page{Section: "Nodes", Title: "Stop " + n.Name, Heading: "Stop " + n.Name + "?", Data: data,
		Lead:    "Nothing has been changed yet. This node is " + rolesText(n) + " in " + n.Region + ".",
		Command: "iapmesh revoke node " + n.Name + " --dry-run"}, nil
}

// effectsOf describes how a revocation would affect users.
func effectsOf(r *web.Request, b *iapmeshv1.BlastRadius) []ui.Cell {
	if b.GetRefusal() != "" {
		return []ui.Cell{{State: ui.Bad, Text: "The mesh would refuse this."},
			{Text: ui.Sentence(r.Humanize(b.Refusal))}}
	}

	var out []ui.Cell
	routes := map[string][]string{}
	for _, loss := range b.GetRoutes() {
		routes[loss.Region] = append(routes[loss.Region], loss.Route)
	}
	for _, region := range slices.Sorted(maps.Keys(routes)) {
		out = append(out,
			ui.Cell{State: ui.Bad, Text: region + " has no proxy left for " + ui.List(routes[region]) + "."})
	}

	if s := b.GetSessions(); s.GetAtMost() > 0 {
		out = append(out, ui.Cell{Text: ui.Capitalize(sessionsText(s)) + ui.Plural(s.AtMost, " ends", " end") +
			". These users can sign in again."})
	} else {
		out = append(out, ui.Cell{Text: "No active sessions end."})
	}

	if text := health.SignInsThatEnd(b.GetNodes()...); text != "" {
		out = append(out, ui.Cell{Text: text})
	}
	if silent := b.GetSessions().GetSilent(); silent > 0 && len(b.Nodes) > 0 {
		out = append(out, ui.Cell{Text: ui.Count(silent, "proxy") + ui.Plural(silent, " does", " do") +
			" not respond. Sessions there are not counted."})
	}
	return out
}

// exportLosses lists what the audit exports lose if the nodes are removed or revoked.
func exportLosses(b *iapmeshv1.BlastRadius) (out []ui.Cell) {
	for _, f := range b.GetFindings() {
		out = append(out, ui.Cell{State: ui.Bad, Text: ui.Sentence(ui.Printable(f.Text))})
	}
	return out
}

// secretsToReplace lists the regional secrets and SSH CAs that the revoked nodes could decrypt.
func secretsToReplace(b *iapmeshv1.BlastRadius) (out []ui.Cell) {
	if b.GetRefusal() != "" {
		return nil
	}
	if routes := b.GetSshRoutes(); len(routes) > 0 {
		out = append(out, ui.Cell{State: ui.Bad, Text: "The SSH CA is replaced. No one can log in to the " +
			"servers behind " + ui.List(routes) + " until those servers have the new CA file."})
	}
	if len(b.GetRegionSecrets()) == 0 {
		return out
	}

	var names []string
	for _, s := range b.RegionSecrets {
		names = append(names, s.Name+" of "+s.Region)
	}
	if !slices.ContainsFunc(b.Nodes, func(n *iapmeshv1.NodeChange) bool { return !n.Node.GetPrivate() }) {
		return append(out, ui.Cell{Text: "Then replace " + ui.List(names) + "."})
	}
	return append(out, ui.Cell{Text: "Then replace the secrets for all regions, and " + ui.List(names) + "."})
}

// sessionsText formats a session count. It can be a range, because several nodes may report one session.
func sessionsText(s *iapmeshv1.SessionCount) string {
	if s.GetAtLeast() != s.GetAtMost() {
		return ui.Number(s.AtLeast) + " to " + ui.Count(s.AtMost, "session")
	}
	return ui.Count(s.GetAtMost(), "session")
}

func stopNode(r *web.Request) (string, error) {
	n, err := r.View.Keyring.FindNode(r.PathValue("node"))
	if err != nil {
		return "", err
	}

	var resp interface{ GetRollout() *iapmeshv1.Rollout }
	switch r.PostFormValue("do") {
	case "quarantine":
		resp, err = web.Call(r, iapmeshv1.NewNodeServiceClient, iapmeshv1.NodeServiceClient.QuarantineNode,
			&iapmeshv1.QuarantineNodeRequest{Node: n.ID, Reason: r.Reason()})
	case "remove":
		resp, err = web.Call(r, iapmeshv1.NewNodeServiceClient, iapmeshv1.NodeServiceClient.RemoveNode,
			&iapmeshv1.RemoveNodeRequest{Node: n.ID, Reason: r.Reason()})
	case "revoke":
		resp, err = r.Revoke(&iapmeshv1.RevokeRequest{Target: iapmeshv1.RevokeTarget_REVOKE_TARGET_NODE,
			Value: n.ID, Reason: r.Reason()})
	default:
		return "", web.ErrUnknownAction
	}
	return web.RolloutURL("/nodes/"+n.ID, resp.GetRollout()), err
}

type nodesPage struct {
	Regions []ui.Option
	Nodes   *ui.Table
	Add     addNodeCommands
}

func nodesLink(region string) string { return "/nodes?region=" + url.QueryEscape(region) }

// showNodes lists the nodes of the mesh or of one region, with unhealthy nodes first.
func showNodes(r *web.Request) (*web.Page, error) {
	r.StatusRegion = r.URL.Query().Get("region")
	data := nodesPage{Regions: ui.Options(r.StatusRegion, "", "All regions"), Add: commandsToAddNode(r),
		Nodes: &ui.Table{ID: "nodes", Columns: []string{"Node", "State", "Region", "Roles"},
			Empty: "No nodes."}}

	type line struct {
		node  *keyring.Node
		state ui.Cell
	}
	var lines []line
	working := 0
	for _, region := range r.View.Keyring.Regions() {
		data.Regions = append(data.Regions, ui.Options(r.StatusRegion, region, region)...)
		for _, n := range r.View.Keyring.NodesIn(region) {
			if web.IsGone(n) || r.StatusRegion != "" && region != r.StatusRegion {
				continue
			}
			lines = append(lines, line{n, nodeState(r, n)})
			if web.IsResponding(n, r.NodeStatus(n)) {
				working++
			}
		}
	}

	heading := ui.Number(working) + " of " + ui.Count(len(lines), "node") + ui.Plural(working, " is", " are") +
		" responding"
	if r.NoLeader {
		heading = "Node status is unknown"
	}

	slices.SortFunc(lines, func(a, b line) int {
		return cmp.Or(cmp.Compare(urgency(b.state), urgency(a.state)), keyring.CompareNodes(a.node, b.node))
	})
	lines, data.Nodes.Pages = web.Paginate(r, "skip", lines)
	for _, l := range lines {
		roles := rolesText(l.node)
		if r.NodeStatus(l.node).GetLeader() {
			roles += " (leader)"
		}
		data.Nodes.Add(ui.Cell{Text: l.node.Name, Link: "/nodes/" + l.node.ID}, l.state,
			ui.Cell{Text: l.node.Region, Link: nodesLink(l.node.Region)}, ui.Cell{Text: roles})
	}

	command := "iapmesh status --nodes"
	if r.StatusRegion != "" {
		command = "iapmesh status --region " + ui.ShellQuote(r.StatusRegion)
	}
	return &web.Page{Section: "Nodes", Title: "Nodes", Heading: heading, Command: command, Live: true,
		Data: data}, nil
}

// urgency returns the rank of a state. A worse state has a higher rank.
func urgency(state ui.Cell) int { return slices.Index([]string{ui.Warn, ui.Bad}, state.State) }

// addNodeCommands are the commands that add a proxy to this mesh.
type addNodeCommands struct {
	Region, KeyFile string
	IssueKey, Join  string
	JoinBehindNAT   string // empty if the mesh has no tunnel endpoint
	OnlyLoopback    bool   // true if other machines cannot reach the control nodes
}

// commandsToAddNode returns the commands that add a proxy to the selected region, or to this node's region by
// default.
func commandsToAddNode(r *web.Request) addNodeCommands {
	c := addNodeCommands{Region: r.NodeRegion(r.NodeID), KeyFile: "new-proxy.key"}
	if slices.Contains(r.View.Keyring.Regions(), r.StatusRegion) {
		c.Region = r.StatusRegion
	}
	c.IssueKey = "iapmesh issue key --name new-proxy --grant proxy --region " + ui.ShellQuote(c.Region) +
		" --key-out " + c.KeyFile

	var addresses []string
	for _, n := range r.View.Keyring.ControlNodes() {
		if n.Addresses.Mesh != "" {
			addresses = append(addresses, n.Addresses.Mesh)
		}
	}
	slices.Sort(addresses)

	keyFlag := " --key-file ./" + c.KeyFile
	c.Join, c.OnlyLoopback = joincommand.Direct(addresses)
	c.Join += keyFlag
	if settings := r.View.Config.Settings; settings != nil && settings.Entrance != "" {
		c.JoinBehindNAT = joincommand.ThroughEntrance(settings.Entrance) + keyFlag
	}
	return c
}
