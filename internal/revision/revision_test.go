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
				t.Errorf("comparing %v with %v: Before = %v, Compare = %d; want the order of the list",
					a, b, a.Before(b), a.Compare(b))
			}
		}
		if back, err := revision.Parse(a.Exact()); err != nil || back != a {
			t.Errorf("Parse(%s) = %s, %v; want the same revision", a.Exact(), back.Exact(), err)
		}
		if back, err := revision.Parse(a.String()); err != nil || !back.Same(a) {
			t.Errorf("Parse of the short form %v = %v, %v; want the same revision", a, back, err)
		}
		if a.IsZero() != (i == 0) {
			t.Errorf("IsZero of %v = %v, want true only for the zero revision", a, a.IsZero())
		}
	}

	if !slices.IsSortedFunc(ordered, revision.Revision.Compare) {
		t.Error("the list is not sorted according to Compare, want it sorted")
	}
}

func TestCompareUsesIndexIfTermIsMissing(t *testing.T) {
	t.Parallel()
	known := revision.Revision{Epoch: 1, Term: 7, Index: 10}
	for index, want := range map[uint64]int{9: 1, 10: 0, 11: -1} {
		old := revision.Revision{Epoch: 1, Index: index}
		if known.Compare(old) != want || old.Compare(known) != -want || old.Same(known) != (want == 0) {
			t.Errorf("Compare(%s, %s) = %d, want %d, and the reverse and Same to agree",
				known.Exact(), old.Exact(), known.Compare(old), want)
		}
	}
}

func TestParseRejectsMalformedRevisions(t *testing.T) {
	t.Parallel()
	for _, s := range []string{"", "1", "1.", ".1", "1.2.3.4", "1..3", "-1.2", "1.x", "1.18446744073709551616",
		" 1.2", "1,2"} {
		if r, err := revision.Parse(s); !fault.Is(err, fault.Invalid) {
			t.Errorf("Parse(%q) = %v, %v; want Invalid", s, r, err)
		}
	}
}
