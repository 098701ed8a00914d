package replay_test

import (
	"fmt"
	"math/rand/v2"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/iapmesh/iapmesh/audit/replay"
)

// shell generates random terminal output like that of a line editor, and tracks the expected transcript.
type shell struct {
	*rand.Rand
	pieces  []piece
	now     float64
	columns int
	want    []string
}

func (s *shell) add(p piece) {
	s.now += float64(s.IntN(3))
	s.pieces = append(s.pieces, after(s.now, p))
}

func (s *shell) resize() {
	s.columns = 20 + s.IntN(20)
	s.add(resize(s.columns, 6+s.IntN(10)))
}

// command types a line, and may then insert a word at its beginning, or resize the window.
func (s *shell) command(text string) {
	line := "$ " + text
	s.add(prints(line))
	for range s.IntN(3) {
		above := (len(line) - 1) / s.columns
		if s.IntN(2) == 0 && len(line) < 60 {
			line = "$ x " + line[2:]
			s.add(prints("\r" + strings.Repeat("\x1b[A", above) + line))
			continue
		}
		s.resize()
		s.add(prints("\r\x1b[K" + strings.Repeat("\x1b[A\x1b[K", above) + line))
	}
	s.add(prints("\r\n"))
	s.want = append(s.want, line)
}

func TestRandomShellSessionShowsEachLineOnce(t *testing.T) {
	t.Parallel()
	clears := []string{"\x1b[H\x1b[J", "\x1b[H\x1b[2J\x1b[3J", "\x1b[1J\x1b[H", "\x1bc",
		"\x1b[?1049h\x1b[?1049l"}
	for seed := range uint64(100) {
		s := &shell{Rand: rand.New(rand.NewPCG(seed, 0))}
		s.resize()
		for n := range 30 {
			text := fmt.Sprintf("<%d>", n) + strings.Repeat("-", s.IntN(2)*s.IntN(45))
			switch s.IntN(6) {
			case 0:
				s.resize()
			case 1:
				s.add(prints(clears[s.IntN(len(clears))]))
			case 2, 3:
				s.command(text)
			default:
				s.add(prints(text + "\r\n"))
				s.want = append(s.want, text)
			}
		}

		isWanted := map[string]bool{}
		var got []string
		for _, text := range s.want {
			isWanted[text] = true
		}

		var last replay.Line
		r := replay.New(func(l replay.Line) {
			if l.Kind != replay.Shown {
				return
			}
			if l.At < last.At {
				t.Errorf("seed %d: line %v comes after the later line %v, want chronological order", seed, l, last)
			}
			last = l
			// A resize emits a wrapped command in its current state, even if it is edited later. Ignore those
			// intermediate lines.
			if isWanted[l.Text] || !strings.HasPrefix(l.Text, "$ ") {
				got = append(got, l.Text)
			}
		}, nil)

		for _, p := range s.pieces {
			r.Add(p)
		}
		r.Finish()

		if diff := cmp.Diff(s.want, got); diff != "" {
			t.Fatalf("seed %d: transcript (-want +got):\n%s", seed, diff)
		}
	}
}
