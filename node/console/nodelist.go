package console

import (
	"cmp"
	"net/url"
	"slices"

	"github.com/iapmesh/iapmesh/internal/text/joincommand"
	"github.com/iapmesh/iapmesh/keyring"
)

type nodesPage struct {
	Regions []option
	Nodes   *table
	Add     addNodeCommands
}

// nodesLink leads to the nodes of a region.
func nodesLink(region string) string { return "/nodes?region=" + url.QueryEscape(region) }

// nodes lists all nodes, or those of one region: first those that do not work.
func (v *visit) nodes() (*screen, error) {
	v.region = v.r.URL.Query().Get("region")
	data := nodesPage{Regions: options(v.region, "", "All regions"), Add: v.commandsToAddNode(),
		Nodes: &table{ID: "nodes", Columns: []string{"Node", "State", "Region", "Roles"},
			Empty: "No nodes."}}
	type line struct {
		node  *keyring.Node
		state cell
	}
	var lines []line
	working := 0
	for _, region := range v.view.Keyring.Regions() {
		data.Regions = append(data.Regions, options(v.region, region, region)...)
		for _, n := range v.view.Keyring.NodesIn(region) {
			if gone(n) || v.region != "" && region != v.region {
				continue
			}
			lines = append(lines, line{n, v.nodeState(n)})
			if answers(n, v.statusOf(n)) {
				working++
			}
		}
	}
	heading := number(working) + " of " + count(len(lines), "node") + agree(working, " is", " are") +
		" responding"
	if v.noLeader {
		heading = "Node status is unknown"
	}
	slices.SortFunc(lines, func(a, b line) int {
		return cmp.Or(cmp.Compare(urgency(b.state), urgency(a.state)), keyring.CompareNodes(a.node, b.node))
	})
	lines, data.Nodes.Pages = pageOf(v, "skip", lines)
	for _, l := range lines {
		data.Nodes.add(cell{Text: l.node.Name, Link: "/nodes/" + l.node.ID}, l.state,
			cell{Text: l.node.Region, Link: nodesLink(l.node.Region)}, cell{Text: rolesText(l.node)})
	}
	command := "iapmesh status --nodes"
	if v.region != "" {
		command = "iapmesh status --region " + word(v.region)
	}
	return &screen{Section: "Overview", Title: "Nodes", Heading: heading, Command: command, Live: true,
		Data: data}, nil
}

// urgency is the greater, the more a state needs somebody.
func urgency(state cell) int { return slices.Index([]string{warning, bad}, state.State) }

// addNodeCommands are the commands that add a proxy to this mesh.
type addNodeCommands struct {
	Region, KeyFile string
	IssueKey, Join  string
	JoinBehindNAT   string // empty if the mesh has no entrance
	OnlyLoopback    bool   // other machines cannot reach the control nodes
}

// commandsToAddNode uses the selected region, or else this node's region.
func (v *visit) commandsToAddNode() addNodeCommands {
	c := addNodeCommands{Region: v.regionOf(v.cfg.NodeID), KeyFile: "new-proxy.key"}
	if slices.Contains(v.view.Keyring.Regions(), v.region) {
		c.Region = v.region
	}
	c.IssueKey = "iapmesh issue key --name new-proxy --grant proxy --region " + word(c.Region) +
		" --key-out " + c.KeyFile

	var addresses []string
	for _, n := range v.view.Keyring.ControlNodes() {
		if n.Addresses.Mesh != "" {
			addresses = append(addresses, n.Addresses.Mesh)
		}
	}
	slices.Sort(addresses)

	keyFlag := " --key-file ./" + c.KeyFile
	c.Join, c.OnlyLoopback = joincommand.Direct(addresses)
	c.Join += keyFlag
	if settings := v.view.Config.Settings; settings != nil && settings.Entrance != "" {
		c.JoinBehindNAT = joincommand.ThroughEntrance(settings.Entrance) + keyFlag
	}
	return c
}
