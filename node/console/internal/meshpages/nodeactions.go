package meshpages

import (
	"maps"
	"slices"

	"github.com/iapmesh/iapmesh/cluster/health"
	"github.com/iapmesh/iapmesh/internal/text/escape"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/console/internal/ui"
	"github.com/iapmesh/iapmesh/node/console/internal/web"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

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

	signIns := health.SignInsThatEnd(b.GetNodes()...)
	if s := b.GetSessions(); s.GetAtMost() > 0 {
		out = append(out, ui.Cell{Text: ui.Capitalize(sessionsText(s)) + ui.Plural(s.AtMost, " ends", " end") +
			". These users can sign in again."})
	} else if signIns == "" {
		out = append(out, ui.Cell{Text: "No active sessions end."})
	}

	if signIns != "" {
		out = append(out, ui.Cell{Text: signIns})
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
		out = append(out, ui.Cell{State: ui.Bad, Text: ui.Sentence(escape.Lines(f.Text))})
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
