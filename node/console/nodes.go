package console

import (
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/internal/health"
	"github.com/iapmesh/iapmesh/keyring"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// gone reports whether a node is no part of the mesh any more.
func gone(n *keyring.Node) bool { return n.State == keyring.NodeLeft || n.State == keyring.NodeRevoked }

// answers reports whether a node works. The leader need not report to itself.
func answers(n *keyring.Node, s *iapmeshv1.NodeStatus) bool {
	return n.State == keyring.NodeActive && (s.GetLive() || s.GetLeader())
}

// statusOf is nil if the node is gone, or the leader does not know it yet. Of a proxy that a summary only
// counts, it says that it is live, and has no Node.
func (v *visit) statusOf(n *keyring.Node) *iapmeshv1.NodeStatus {
	if v.byNode == nil {
		v.byNode = map[string]*iapmeshv1.NodeStatus{}
		for _, s := range v.status().Nodes {
			v.byNode[s.Node.Id] = s
		}
	}
	if v.byNode[n.ID] == nil && len(v.status().Regions) > 0 && n.State == keyring.NodeActive {
		return &iapmeshv1.NodeStatus{Live: true}
	}
	return v.byNode[n.ID]
}

// nodeState says in a few words how a node is.
func (v *visit) nodeState(n *keyring.Node) cell {
	switch s := v.statusOf(n); {
	case n.State == keyring.NodeEnrolled:
		return cell{State: off, Text: "joining"}
	case gone(n):
		return cell{State: off, Text: string(n.State)}
	case n.State != keyring.NodeActive:
		return cell{State: bad, Text: string(n.State)}
	case v.noLeader && s.GetLive():
		return cell{State: good, Text: "runs"}
	case v.noLeader:
		return cell{State: off, Text: "unknown"}
	case !answers(n, s):
		return cell{State: bad, Text: strings.ToLower(noAnswer(s.GetReportedAt(), v.cfg.Now()))}
	case s.Node == nil:
		return cell{State: good, Text: "runs"}
	case s.Unreached:
		return cell{State: bad, Text: "unreachable"}
	case s.Behind > 0:
		return cell{State: warning, Text: count(s.Behind, "change") + " behind"}
	}
	return cell{State: good, Text: "up to date"}
}

// nodeProblems has one problem if a node does not work.
func (v *visit) nodeProblems(n *keyring.Node) []problem {
	s := v.statusOf(n)
	p := problem{Link: cell{Text: "Show " + n.Name, Link: "/nodes/" + n.ID}}
	switch {
	case v.noLeader || gone(n) || n.State == keyring.NodeEnrolled:
		return nil
	case n.State == keyring.NodeQuarantined:
		p.Title, p.Do = n.Name+" is quarantined", "inspect its machine, then release or revoke the node."
	case !answers(n, s):
		p.Title, p.Do = n.Name+" is not responding", "restart the node. If its machine is permanently gone, "+
			"remove the node."
		if s.GetReportedAt() != nil {
			p.Title = n.Name + " has not responded for " + span(v.cfg.Now().Sub(s.ReportedAt.AsTime()))
		}
	case s.Unreached:
		p.Title, p.Do = "The leader cannot reach "+n.Name,
			"check that other nodes can connect to "+n.Addresses.Mesh+"."
	default:
		return nil
	}
	p.Meaning, p.Urgent = v.withoutNode(n)
	return []problem{p}
}

// withoutNode says what it means that a node does not work.
func (v *visit) withoutNode(n *keyring.Node) (meaning string, urgent bool) {
	var others, parts []string
	voting := 0
	for _, o := range v.view.Keyring.ProxiesIn(n.Region) {
		if o != n && answers(o, v.statusOf(o)) {
			others = append(others, o.Name)
		}
	}
	for _, o := range v.view.Keyring.ControlNodes() {
		if s := v.statusOf(o); answers(o, s) && s.Voter && (s.Leader || !s.Unreached) {
			voting++
		}
	}
	switch {
	case !n.HasRole(keyring.RoleProxy) || answers(n, v.statusOf(n)):
	case len(others) == 0:
		parts, urgent = append(parts, "No other proxy serves "+n.Region+". Users there may be "+
			"unable to connect."), true
	case len(others) == 1:
		parts = append(parts, others[0]+" is the only proxy serving "+n.Region+". If it stops, users "+
			"there cannot connect.")
	default:
		parts = append(parts, count(len(others), "proxy")+" still serve "+n.Region+".")
	}
	if engine := v.status().Engine; n.HasRole(keyring.RoleControl) && engine.GetName() == "raft" {
		if spare := voting - int(engine.Members)/2 - 1; spare > 0 {
			parts = append(parts, "The mesh can lose "+count(spare, "more control node")+".")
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

var roleWords = map[keyring.Role]struct{ one, many string }{ // never written
	keyring.RoleControl:    {"a control node", "control nodes"},
	keyring.RoleProxy:      {"a proxy", "proxies"},
	keyring.RoleAggregator: {"an aggregator", "aggregators"},
}

// rolesText is "a control node and a proxy".
func rolesText(n *keyring.Node) string {
	if n.Private {
		return "a private proxy"
	}
	var out []string
	for _, r := range n.Roles {
		out = append(out, roleWords[r].one)
	}
	return list(out)
}

type nodePage struct {
	Problems []problem
	Facts    []cell
	Actions  []action
	Needs    string
}

func (v *visit) node() (*screen, error) {
	n, err := v.view.Keyring.FindNode(v.r.PathValue("node"))
	if err != nil {
		return nil, err
	}
	v.region = n.Region
	now, path := v.cfg.Now(), "/nodes/"+n.ID
	data := nodePage{Problems: v.nodeProblems(n), Facts: v.nodeFacts(n)}
	heading := n.Name + ": " + v.nodeState(n).Text
	if len(data.Problems) > 0 {
		heading = data.Problems[0].Title
		data.Problems[0].Title, data.Problems[0].Link = "What this means", cell{}
	}
	data.Problems = append(data.Problems, v.problemsOf(n.ID)...)
	switch {
	case n.State == keyring.NodeRevoked:
	case !v.may(keyring.Operator):
		data.Needs = v.needs(keyring.Operator, "quarantine and release nodes")
	case n.State == keyring.NodeQuarantined:
		data.Actions = append(data.Actions, action{URL: path, Do: "release", Text: "Release " + n.Name,
			Note: "The node rejoins automatically and resumes serving."})
		fallthrough
	default:
		text := "Revoke it…"
		if n.Trusted() {
			text = "Quarantine, remove or revoke it…"
		}
		data.Actions = append(data.Actions, action{URL: path + "/stop", Class: dangerous,
			Text: text, Note: "You can review the impact first."})
	}
	data.Actions = append(data.Actions, action{URL: "/audit?q=" + n.ID, Class: "quiet",
		Text: "Show its audit log"})
	return &screen{Section: "Overview", Title: "Node " + n.Name, Heading: heading, Live: true, Data: data,
		Lead: fmt.Sprintf("%s in %s. It joined %s.", capital(rolesText(n)), n.Region,
			on(n.EnrolledAt, now)),
		Command: "iapmesh describe node " + n.Name}, nil
}

func (v *visit) nodeFacts(n *keyring.Node) []cell {
	var facts []cell
	now := v.cfg.Now()
	s := v.statusOf(n)
	if gone(n) && !v.noLeader {
		resp, _ := ask(v, iapmeshv1.NewNodeServiceClient, iapmeshv1.NodeServiceClient.GetNode,
			&iapmeshv1.GetNodeRequest{Node: n.ID}) // else the page lacks its last report
		s = resp.GetNode()
	}
	if s.GetReport() != nil {
		facts = append(facts, cell{Label: "Last seen", Text: when(s.ReportedAt.AsTime(), now)},
			cell{Label: "Requests", Text: fmt.Sprintf("%.1f per second", s.Report.RequestsPerSecond)},
			cell{Label: "Sessions", Text: number(s.Report.Sessions) + " in the last few minutes"},
			cell{Label: "Version", Text: printable(s.Report.Version)})
	}
	if text := s.GetLeaving(); text != "" {
		facts = append(facts, cell{Label: "Leaving", Text: capital(v.forPeople(text))})
	}
	if n.Reason != "" {
		facts = append(facts, cell{Label: "Reason", Text: printable(n.Reason), Small: when(n.StateSince, now)})
	}
	if k := v.view.Keyring.Keys[n.ProvisioningKey]; k != nil {
		facts = append(facts, cell{Label: "Joined with", Text: "the key " + k.Name, Link: "/keys/" + k.ID})
	}
	if by := n.Voucher; by != nil {
		facts = append(facts, cell{Label: "Vouched for", Text: printable(by.Subject),
			Small: "by " + printable(by.Issuer)})
	}
	facts = append(facts, cell{Label: "Certificate", Text: "until " + when(n.CertExpiresAt, now)})
	return append(append(facts, v.addressFacts(n)...), cell{Label: "Id", Text: n.ID, Code: true})
}

// addressFacts are the address of a node, or the connections of one that dials out.
func (v *visit) addressFacts(n *keyring.Node) []cell {
	if !n.Addresses.DialOut {
		return []cell{{Label: "Address", Text: n.Addresses.Mesh, Code: true}}
	}
	s := v.statusOf(n)
	r := s.GetReport().GetDialOut()
	if r == nil || !answers(n, s) {
		return []cell{{Label: "Dials out", Text: "its connections are unknown"}}
	}
	facts := []cell{{Label: "Dials out", Text: health.Connected(r)}}
	if r.Entrance != "" {
		facts = append(facts, cell{Label: "Entrance", Text: printable(r.Entrance), Code: true})
	}
	for _, l := range r.Links {
		if to := v.view.Keyring.Nodes[l.NodeId]; to != nil {
			fact := cell{Label: "To " + to.Name, State: good, Text: "connected"}
			if l.Error != "" {
				fact.State, fact.Text, fact.Small = bad, "not connected", printable(l.Error)
			}
			if l.Relayed {
				fact.State, fact.Text = good, "through a relay"
			}
			facts = append(facts, fact)
		}
	}
	return facts
}

// needs says why buttons are missing.
func (v *visit) needs(role keyring.AdminRole, what string) string {
	console := v.view.Config.Settings.Console
	groups := console.Owners
	if role == keyring.Operator {
		groups = slices.Concat(console.Operators, console.Owners)
	}
	text := fmt.Sprintf("Your role is %s. Only %ss can %s", v.session.Role, role, what)
	if len(groups) == 0 {
		return text + ", using the CLI."
	}
	return text + ": ask someone in " + strings.Join(groups, " or ") + "."
}

func (v *visit) releaseNode() (string, error) {
	if v.r.PostFormValue("do") != "release" {
		return "", errNoSuchButton
	}
	resp, err := ask(v, iapmeshv1.NewNodeServiceClient, iapmeshv1.NodeServiceClient.ReleaseNode,
		&iapmeshv1.ReleaseNodeRequest{Node: v.r.PathValue("node")})
	return after("/nodes/"+resp.GetNode().GetId(), resp.GetRollout()), err
}

func (v *visit) waysToStopNode() (*screen, error) {
	v.needsLeader = true
	n, err := v.view.Keyring.FindNode(v.r.PathValue("node"))
	if err != nil {
		return nil, err
	}
	preview, err := ask(v, iapmeshv1.NewLineageServiceClient,
		iapmeshv1.LineageServiceClient.PreviewNodeRevocation,
		&iapmeshv1.PreviewNodeRevocationRequest{Node: n.ID})
	if err != nil {
		return nil, err
	}
	blast := preview.Blast
	// The sessions of a node that is only removed stay valid.
	served := &iapmeshv1.BlastRadius{Routes: blast.Routes, Refusal: blast.Refusal}
	data := ways{URL: "/nodes/" + n.ID + "/stop", Reason: v.reason(),
		Back: cell{Text: "Cancel and go back to " + n.Name, Link: "/nodes/" + n.ID}}
	offer := func(w way, possible bool, role keyring.AdminRole, button action) {
		switch {
		case !possible:
			return
		case !v.may(role):
			w.Effects = append(w.Effects, cell{Text: "Only " + string(role) + "s can do this."})
		case blast.Refusal == "":
			w.Button = &button
		}
		data.Ways = append(data.Ways, w)
	}
	offer(way{Title: "You are not sure about the machine", For: "The node stops until you release it.",
		Effects: v.effectsOf(blast)}, n.Trusted(), keyring.Operator,
		action{Do: "quarantine", Text: "Quarantine " + n.Name, Class: dangerous})
	offer(way{Title: "The machine is permanently gone",
		For:     "The node leaves the mesh, which frees its slot.",
		Effects: v.effectsOf(served)}, n.Trusted(), keyring.Owner,
		action{Do: "remove", Text: "Remove " + n.Name + " from the mesh", Class: final})
	offer(way{Title: "The machine may be compromised", For: "The node can never rejoin.",
		Effects: append(v.effectsOf(blast), secretsToReplace(blast)...)},
		n.State != keyring.NodeRevoked, keyring.Owner,
		action{Do: "revoke", Text: "Revoke " + n.Name + " permanently", Class: final})
	if !v.may(keyring.Operator) {
		data.Needs = v.needs(keyring.Operator, "stop nodes")
	}
	return &screen{Section: "Overview", Title: "Stop " + n.Name, Heading: "Stop " + n.Name + "?", Data: data,
		Lead:    "Nothing has been changed yet. This node is " + rolesText(n) + " in " + n.Region + ".",
		Command: "iapmesh revoke node " + n.Name + " --dry-run"}, nil
}

// effectsOf says what users would notice of a revocation.
func (v *visit) effectsOf(b *iapmeshv1.BlastRadius) []cell {
	if b.GetRefusal() != "" {
		return []cell{{State: bad, Text: "The mesh would refuse this."}, {Text: sentence(v.forPeople(b.Refusal))}}
	}
	var out []cell
	routes := map[string][]string{}
	for _, r := range b.GetRoutes() {
		routes[r.Region] = append(routes[r.Region], r.Route)
	}
	for _, region := range slices.Sorted(maps.Keys(routes)) {
		out = append(out, cell{State: bad, Text: region + " has no proxy left for " + list(routes[region]) + "."})
	}
	if s := b.GetSessions(); s.GetAtMost() > 0 {
		out = append(out, cell{Text: capital(sessionsText(s)) + agree(s.AtMost, " ends", " end") +
			". These users can sign in again."})
	} else {
		out = append(out, cell{Text: "No active sessions end."})
	}
	if text := health.SignInsThatEnd(b.GetNodes()...); text != "" {
		out = append(out, cell{Text: text})
	}
	if silent := b.GetSessions().GetSilent(); silent > 0 && len(b.Nodes) > 0 {
		out = append(out, cell{Text: count(silent, "proxy") + agree(silent, " does", " do") +
			" not respond. Sessions there are not counted."})
	}
	return out
}

// secretsToReplace names the secrets for one region that revoked nodes could decrypt, and the routes whose
// SSH CA they have.
func secretsToReplace(b *iapmeshv1.BlastRadius) (out []cell) {
	if b.GetRefusal() != "" {
		return nil
	}
	if routes := b.GetSshRoutes(); len(routes) > 0 {
		out = append(out, cell{State: bad, Text: "The SSH CA is replaced. No one can log in to the " +
			"servers behind " + list(routes) + " until those servers have the new CA file."})
	}
	if len(b.GetRegionSecrets()) == 0 {
		return out
	}
	var names []string
	for _, s := range b.RegionSecrets {
		names = append(names, s.Name+" of "+s.Region)
	}
	if !slices.ContainsFunc(b.Nodes, func(n *iapmeshv1.NodeChange) bool { return !n.Node.GetPrivate() }) {
		return append(out, cell{Text: "Then replace " + list(names) + "."})
	}
	return append(out, cell{Text: "Then replace the secrets for all regions, and " + list(names) + "."})
}

// sessionsText is a number of sessions, as far as it is known: two nodes may have seen the same one.
func sessionsText(s *iapmeshv1.SessionCount) string {
	if s.GetAtLeast() != s.GetAtMost() {
		return number(s.AtLeast) + " to " + count(s.AtMost, "session")
	}
	return count(s.GetAtMost(), "session")
}

func (v *visit) stopNode() (string, error) {
	n, err := v.view.Keyring.FindNode(v.r.PathValue("node"))
	if err != nil {
		return "", err
	}
	var resp interface{ GetRollout() *iapmeshv1.Rollout }
	switch v.r.PostFormValue("do") {
	case "quarantine":
		resp, err = ask(v, iapmeshv1.NewNodeServiceClient, iapmeshv1.NodeServiceClient.QuarantineNode,
			&iapmeshv1.QuarantineNodeRequest{Node: n.ID, Reason: v.reason()})
	case "remove":
		resp, err = ask(v, iapmeshv1.NewNodeServiceClient, iapmeshv1.NodeServiceClient.RemoveNode,
			&iapmeshv1.RemoveNodeRequest{Node: n.ID, Reason: v.reason()})
	case "revoke":
		resp, err = v.revoke(&iapmeshv1.RevokeRequest{Target: iapmeshv1.RevokeTarget_REVOKE_TARGET_NODE,
			Value: n.ID, Reason: v.reason()})
	default:
		return "", errNoSuchButton
	}
	return after("/nodes/"+n.ID, resp.GetRollout()), err
}
