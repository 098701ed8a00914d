package main

import (
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// findNode finds a node by id or name. Of several with one name, it is the one that is trusted, or else the
// one that joined last.
func findNode(s *iapmeshv1.Status, ref string) (found *iapmeshv1.NodeStatus) {
	for _, n := range s.Nodes {
		switch {
		case n.Node.Id == ref:
			return n
		case n.Node.Name != ref:
		case found == nil || trusted(n.Node):
			found = n
		case !trusted(found.Node) && n.Node.EnrolledAt.AsTime().After(found.Node.EnrolledAt.AsTime()):
			found = n
		}
	}
	return found
}

// logOf returns the id of the node whose audit log --node means. It says if other logs have the same name.
func (c *cli) logOf(s *iapmeshv1.Status, ref string) (id string, err error) {
	found := findNode(s, ref)
	if found == nil {
		return "", hint(fault.New(fault.NotFound, "no node %q", ref), "iapmesh status lists the nodes.")
	}
	others := 0
	for _, n := range s.Nodes {
		if n != found && n.Node.Name == ref {
			others++
		}
	}
	if others > 0 {
		c.note("This covers only node %s, not %s with the same name. \"iapmesh get nodes --all -o json\" has their ids.",
			found.Node.Id, phrase.Count(others, "other node"))
	}
	return found.Node.Id, nil
}
