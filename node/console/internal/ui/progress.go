package ui

import (
	"cmp"
	"slices"

	"github.com/iapmesh/iapmesh/keyring"
)

// Progress shows which nodes have completed a rollout or a key rotation. It lists every node of a small mesh.
// For a large mesh, it shows totals by region and the first unfinished nodes.
type Progress struct {
	ID, Heading, Advice string
	Done, All           int

	nodes   []nodeProgress
	regions []regionProgress // sorted by name
}

type nodeProgress struct{ Name, Region, Class, State, Text string }

type regionProgress struct {
	Name      string
	Done, All int
}

// CSS classes of a node in a Progress.
const (
	NodeLate    = "late"
	NodeWaiting = ""
	NodeDone    = "in"
)

// maxProgressNodes is how many nodes a Progress lists by name.
const maxProgressNodes = 12

// Add adds a node whose class is NodeLate, NodeWaiting or NodeDone.
func (f *Progress) Add(n *keyring.Node, class, text string) {
	states := map[string]string{NodeLate: Warn, NodeWaiting: Off, NodeDone: OK}
	f.nodes = append(f.nodes, nodeProgress{n.Name, n.Region, class, states[class], text})

	at, found := slices.BinarySearchFunc(f.regions, n.Region,
		func(r regionProgress, name string) int { return cmp.Compare(r.Name, name) })
	if !found {
		f.regions = slices.Insert(f.regions, at, regionProgress{Name: n.Region})
	}

	f.All++
	f.regions[at].All++
	if class == NodeDone {
		f.Done++
		f.regions[at].Done++
	}
}

func (f *Progress) isLarge() bool { return f.All > maxProgressNodes }

// Regions returns the totals by region, or nil if Nodes lists every node.
func (f *Progress) Regions() []regionProgress {
	if !f.isLarge() {
		return nil
	}
	return f.regions
}

// Nodes returns the nodes to list by name, with late nodes first.
func (f *Progress) Nodes() []nodeProgress {
	var late, others []nodeProgress
	for _, n := range f.nodes {
		switch {
		case n.Class == NodeLate:
			late = append(late, n)
		case n.Class == NodeWaiting || !f.isLarge():
			others = append(others, n)
		}
	}

	listed := slices.Concat(late, others)
	return listed[:min(len(listed), maxProgressNodes)]
}

// More returns the number of unfinished nodes that Nodes omits.
func (f *Progress) More() int { return max(f.All-f.Done-maxProgressNodes, 0) }
