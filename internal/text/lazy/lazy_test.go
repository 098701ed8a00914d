package lazy_test

import (
	"os"
	"testing"

	"github.com/iapmesh/iapmesh/internal/text/lazy"
)

func TestMustCompilePanicsImmediatelyInTests(t *testing.T) {
	t.Parallel()
	defer func() {
		if recover() == nil {
			t.Error("MustCompile accepted an invalid pattern, want a panic")
		}
	}()

	lazy.MustCompile("(")
}

func TestParseRunsOnceOnFirstUseOutsideTests(t *testing.T) { // not parallel: it changes os.Args
	args := os.Args
	os.Args = []string{"iapmesh"}
	t.Cleanup(func() { os.Args = args })

	calls := 0
	length := lazy.Parse(func(source string) int {
		calls++
		return len(source)
	}, "abc")
	if calls != 0 {
		t.Fatal("the parse function ran before the first use, want it deferred")
	}

	if got := length(); got != 3 {
		t.Errorf("parsed value = %d, want 3", got)
	}
	if allocs := testing.AllocsPerRun(100, func() { length() }); allocs != 0 || calls != 1 {
		t.Errorf("%v allocations per use and %d calls to parse, want 0 and 1", allocs, calls)
	}
}
