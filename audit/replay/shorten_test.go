package replay_test

import (
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/iapmesh/iapmesh/audit/replay"
)

// The escape sequences are what bash 5.2 sends on a screen that is 10 columns wide.
func TestShortenedWrappedCommandIsShownAsExecuted(t *testing.T) {
	t.Parallel()
	const (
		up        = "\x1b[A"
		erase     = "\x1b[K"
		eraseNext = "\r\n\r" + erase
		backspace = "\b" + erase
		enter     = "\r\n"
	)
	column := func(x int) string { return "\r" + strings.Repeat("\x1b[C", x) }
	// shorten returns the sequence that shortens a two-row line to x characters.
	shorten := func(x int) string { return up + column(x) + erase + eraseNext + up + column(x) }

	for name, c := range map[string]struct{ output, want []string }{
		"backspace": {
			[]string{"$ rm a b c d", backspace, "\r" + erase, shorten(9), backspace, backspace, enter},
			[]string{"$ rm a"},
		},
		"a word is replaced": {
			[]string{"$ rm important", shorten(5), "tmp", enter},
			[]string{"$ rm tmp"},
		},
		"after an earlier correction": {
			[]string{"$ rm importantt", backspace, "s", shorten(5), "tmp", enter},
			[]string{"$ rm tmp"},
		},
		"three rows become one": {
			[]string{"$ rm a b c d e f g h i j", up + up + column(2) + erase + eraseNext + eraseNext,
				up + up + column(2), "ls", enter},
			[]string{"$ ls"},
		},
		"three rows become two": {
			[]string{"$ rm a b c d e f g h i j", shorten(3), "x", enter},
			[]string{"$ rm a b c d x"},
		},
		"the shortened command runs, and overwrites itself": {
			[]string{"$ rm a important", shorten(6), enter, erase + up + "$ ls" + erase, enter},
			[]string{"$ rm a", "$ ls"},
		},
		"a long command runs, and shortens itself": {
			[]string{"$ rm a important", enter, up, shorten(2), "ls", enter},
			[]string{"$ rm a important", "$ ls"},
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			var got []string
			r := replay.New(func(l replay.Line) {
				if l.Kind == replay.Shown {
					got = append(got, l.Text)
				}
			}, nil)

			r.Add(resize(10, 6))
			for i, text := range c.output {
				r.Add(after(float64(3*i), prints(text)))
			}
			r.Finish()

			if diff := cmp.Diff(c.want, got); diff != "" {
				t.Errorf("shown lines (-want +got):\n%s", diff)
			}
		})
	}
}
