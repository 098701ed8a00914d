package cli

import (
	"slices"
	"strings"

	"github.com/charmbracelet/x/ansi"
)

const (
	columnGap      = 2
	maxTableWidth  = 120
	minWrappedText = 24 // narrower text is harder to read than a table that is too wide
)

// Wrapped returns a cell for prose, which may continue on further lines.
func Wrapped(text string) Cell { return Cell{Text: text, Wrap: true} }

func columnWidths(rows [][]Cell) (widths []int) {
	for _, row := range rows {
		widths = append(widths, make([]int, max(0, len(row)-len(widths)))...)
		for i, c := range row {
			widths[i] = max(widths[i], ansi.StringWidth(c.Text))
		}
	}
	return widths
}

// wrapRows splits the cells that allow it over several rows, so that the rows fit into maxTableWidth.
func wrapRows(rows [][]Cell) (out [][]Cell) {
	limit := wrapWidth(rows)
	for _, row := range rows {
		first := len(out)
		out = append(out, slices.Clone(row))
		for i, c := range row {
			if !c.Wrap {
				continue
			}
			for n, line := range Wrap(c.Text, limit) {
				if first+n == len(out) {
					out = append(out, nil)
				}
				target := out[first+n]
				target = append(target, make([]Cell, max(0, i+1-len(target)))...)
				target[i] = Cell{Text: line, Style: c.Style}
				out[first+n] = target
			}
		}
	}
	return out
}

// wrapWidth returns the greatest width of a wrapped cell at which the rows fit into maxTableWidth.
func wrapWidth(rows [][]Cell) int {
	widths := columnWidths(rows)
	wraps := make([]bool, len(widths))
	for _, row := range rows {
		for i, c := range row {
			wraps[i] = wraps[i] || c.Wrap
		}
	}

	for limit := maxTableWidth; limit > minWrappedText; limit-- {
		total := columnGap * (len(widths) - 1)
		for i, width := range widths {
			if wraps[i] {
				width = min(width, limit)
			}
			total += width
		}
		if total <= maxTableWidth {
			return limit
		}
	}
	return minWrappedText
}

// Wrap breaks text at spaces into lines of at most width columns. Unlike ansi.Wordwrap, it never
// splits a word, which may be a flag or a URL.
func Wrap(text string, width int) (lines []string) {
	for word := range strings.SplitSeq(text, " ") {
		last := len(lines) - 1
		if last >= 0 && ansi.StringWidth(lines[last]+" "+word) <= width {
			lines[last] += " " + word
		} else {
			lines = append(lines, word)
		}
	}
	return lines
}
