package ranked_test

import (
	"cmp"
	"maps"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/iapmesh/iapmesh/node/signin/internal/ranked"
)

const values = 2000

func item(n int) ranked.Item[int] { return ranked.Item[int]{Rank: uint64(n / 7), Value: n} }

func checkSetContents(t *testing.T, set *ranked.Set[int], want []int) {
	t.Helper()
	if got := slices.Collect(set.All()); !slices.Equal(got, want) || set.Len() != len(want) {
		t.Fatalf("the set has Len %d and values %v, want values %v", set.Len(), got, want)
	}

	for n := 1; n <= values; n++ {
		i, present := slices.BinarySearch(want, n)
		if got := set.Get(item(n)); (got == n) != present {
			t.Fatalf("Get(%d) = %d, want the value only if it is in the set (in the set: %v)", n, got, present)
		}

		var next []int
		for it := range set.From(item(n)) {
			next = append(next, it.Value)
			if len(next) == 2 {
				break
			}
		}
		if !slices.Equal(next, want[i:min(i+2, len(want))]) {
			t.Fatalf("From(%d) begins with %v, want the first two values of the set that are not smaller", n, next)
		}
	}
}

func TestSetAndClonesBehaveLikeReferenceMap(t *testing.T) {
	t.Parallel()
	random := rand.New(rand.NewPCG(1, 2))
	set, model := ranked.New(cmp.Compare[int]), map[int]bool{}
	clones := map[*ranked.Set[int]][]int{}

	for round := range 30 {
		var batch []ranked.Item[int]
		for range random.IntN(values) {
			n := random.IntN(values)
			batch, model[n] = append(batch, item(n)), true
		}
		set.Add(batch...)
		clear(batch)

		from, count := random.IntN(values), random.IntN(values/2)
		if round%5 == 4 {
			from, count = 0, values
		}
		for _, n := range random.Perm(count) {
			set.Delete(item(from + n))
			delete(model, from+n)
		}
		clones[set.Clone()] = slices.Sorted(maps.Keys(model))
	}

	for clone, want := range clones {
		checkSetContents(t, clone, want)
	}
}

func TestDistinctRanksNeedNoComparisonOfValues(t *testing.T) {
	t.Parallel()
	set := ranked.New(func(a, b int) int {
		t.Fatalf("the comparison function was called with %d and %d, want no calls for distinct ranks", a, b)
		return 0
	})

	var batch []ranked.Item[int]
	for _, n := range rand.Perm(values) {
		batch = append(batch, item(7*n))
	}
	set.Add(batch[:values/2]...)
	set.Add(batch[values/2:]...)

	if got := slices.Collect(set.All()); len(got) != values || !slices.IsSorted(got) {
		t.Errorf("values = %v, want all 2000 in ascending order", got)
	}
}

func BenchmarkLoad(b *testing.B) {
	items := make([]ranked.Item[string], 400_000)
	for b.Loop() {
		for i := range items {
			items[i].Rank = rand.Uint64()
		}
		ranked.New(cmp.Compare[string]).Add(items...)
	}
}
