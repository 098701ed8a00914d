package admincmd

import (
	"fmt"

	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
)

// treeWidth is the longest line of a tree, in characters: what is longer is cut, and ends in …
const treeWidth = 110

// branch is one line of a tree, and what is below it.
type branch struct {
	text     string
	style    cli.Style
	children []*branch
	whole    bool // on a root: no line of the tree is cut
}

// add puts a line below b, and returns it.
func (b *branch) add(s cli.Style, format string, args ...any) *branch {
	child := &branch{text: fmt.Sprintf(format, args...), style: s}
	b.children = append(b.children, child)
	return child
}

// draw adds the tree to the output, with its root as a line of its own.
func (b *branch) draw(t *cli.Table) { b.drawLines(t, "", "", b.whole) }

func (b *branch) drawLines(t *cli.Table, first, below string, whole bool) {
	text := []rune(cli.Printable(b.text))
	if left := treeWidth - len([]rune(first)); !whole && len(text) > left {
		text = append(text[:max(0, left-1)], '…')
	}
	t.Line("%s", t.Paint(cli.Dim, first)+t.Paint(b.style, string(text)))
	for i, child := range b.children {
		if i < len(b.children)-1 {
			child.drawLines(t, below+"├─ ", below+"│  ", whole)
		} else {
			child.drawLines(t, below+"└─ ", below+"   ", whole)
		}
	}
}
