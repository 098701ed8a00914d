package console

import (
	"cmp"
	"net/url"
	"slices"

	"github.com/iapmesh/iapmesh/keyring"
)

type nodesPage struct {
	Regions []option
	Nodes   *table
}

// nodesLink leads to the nodes of a region.
func nodesLink(region string) string { return "/nodes?region=" + url.QueryEscape(region) }

// nodes lists all nodes, or those of one region: first those that do not work.
func (v *visit) nodes() (*screen, error) {
	v.region = v.r.URL.Query().Get("region")
	data := nodesPage{Regions: options(v.region, "", "All regions"),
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
