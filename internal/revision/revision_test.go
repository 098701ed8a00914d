package revision_test

import (
	"math"
	"slices"
	"testing"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/revision"
)

func TestOrderIsEpochThenTermThenIndex(t *testing.T) {
	t.Parallel()
	ordered := []revision.Revision{
		{}, {Epoch: 0, Index: 9}, {Epoch: 1, Term: 3, Index: 0}, {Epoch: 1, Term: 3, Index: 9},
		{Epoch: 1, Term: 4, Index: 2}, {Epoch: 2, Term: 1, Index: 1},
		{Epoch: math.MaxUint64, Term: math.MaxUint64, Index: math.MaxUint64},
	}

	for i, a := range ordered {
		for j, b := range ordered {
			if a.Before(b) != (i < j) || (a.Compare(b) == 0) != (i == j) {
				t.Errorf("%v and %v: before %v, compare %d", a, b, a.Before(b), a.Compare(b))
			}
		}
		if back, err := revision.Parse(a.Exact()); err != nil || back != a {
			t.Errorf("%s came back as %s, %v", a.Exact(), back.Exact(), err)
		}
		if back, err := revision.Parse(a.String()); err != nil || !back.Same(a) {
			t.Errorf("%v came back as %v, %v", a, back, err)
		}
		if a.IsZero() != (i == 0) {
			t.Errorf("%v: zero %v", a, a.IsZero())
		}
	}

	if !slices.IsSortedFunc(ordered, revision.Revision.Compare) {
		t.Error("not sorted")
	}
}

func TestWithoutATermTheIndexDecides(t *testing.T) {
	t.Parallel()
	known := revision.Revision{Epoch: 1, Term: 7, Index: 10}
	for index, want := range map[uint64]int{9: 1, 10: 0, 11: -1} {
		old := revision.Revision{Epoch: 1, Index: index}
		if known.Compare(old) != want || old.Compare(known) != -want || old.Same(known) != (want == 0) {
			t.Errorf("%s and %s: %d, want %d", known.Exact(), old.Exact(), known.Compare(old), want)
		}
	}
}

func TestParseRefuses(t *testing.T) {
	t.Parallel()
	for _, s := range []string{"", "1", "1.", ".1", "1.2.3.4", "1..3", "-1.2", "1.x", "1.18446744073709551616",
		" 1.2", "1,2"} {
		if r, err := revision.Parse(s); !fault.Is(err, fault.Invalid) {
			t.Errorf("%q: %v, %v", s, r, err)
		}
	}
}
