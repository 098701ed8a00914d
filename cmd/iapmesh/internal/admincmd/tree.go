package admincmd

import (
	"fmt"

	"github.com/charmbracelet/x/ansi"

	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/internal/text/escape"
)

// treeWidth is the maximum length of a line in a tree, in characters. Longer lines are truncated with an
// ellipsis.
const treeWidth = 110

// branch is one line of a tree, with its children.
type branch struct {
	text       string
	style      cli.Style
	children   []*branch
	noTruncate bool // if set on the root, no line of the tree is truncated
}

// add appends a child line to b and returns the child.
func (b *branch) add(s cli.Style, format string, args ...any) *branch {
	child := &branch{text: fmt.Sprintf(format, args...), style: s}
	b.children = append(b.children, child)
	return child
}

// draw prints the tree rooted at b, with the root on its own line.
func (b *branch) draw(t *cli.Table) { b.drawLines(t, "", "", b.noTruncate) }

func (b *branch) drawLines(t *cli.Table, first, below string, whole bool) {
	text := escape.Line(b.text)
	if !whole {
		text = ansi.Truncate(text, max(1, treeWidth-ansi.StringWidth(first)), "…")
	}
	t.Line("%s", t.Paint(cli.Dim, first)+t.Paint(b.style, text))
	for i, child := range b.children {
		if i < len(b.children)-1 {
			child.drawLines(t, below+"├─ ", below+"│  ", whole)
		} else {
			child.drawLines(t, below+"└─ ", below+"   ", whole)
		}
	}
}
