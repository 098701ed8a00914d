package meshpages

import (
	"cmp"
	"net/url"
	"slices"

	"github.com/iapmesh/iapmesh/internal/text/joincommand"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/console/internal/ui"
	"github.com/iapmesh/iapmesh/node/console/internal/web"
)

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
