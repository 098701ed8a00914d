// Package previous helps tests check that what the previous release documented still works. These tests are
// named TestPreviousRelease…, and `make check-release` runs them. See "Compatibility" in CONTRIBUTING.md.
package previous

import (
	"os"
	"path/filepath"
	"slices"
	"testing"
)

// Binary returns the path of the previous release's program. It skips the test unless make has built it.
func Binary(t *testing.T) string {
	t.Helper()
	path := os.Getenv("IAPMESH_RELEASED")
	if path == "" {
		t.Skip("make check-release runs this test")
	}
	return path
}

// Source returns the directory with the previous release's source and manual.
func Source(t *testing.T) string {
	t.Helper()
	return filepath.Join(Binary(t), "../../src")
}

// Name is something that users write in a script or a file, such as the flag --role of "iapmesh issue admin".
type Name struct{ Of, Item string }

// Names has the names that a version offers. The value is true if users must provide the item.
type Names map[Name]bool

// Breaks returns a sorted description of each name that is gone, or that users must now provide.
func Breaks(was, is Names) (breaks []string) {
	inUse := map[string]bool{}
	for name := range was {
		inUse[name.Of] = true
		if _, offered := is[name]; !offered {
			breaks = append(breaks, name.Of+": "+name.Item+" is gone")
		}
	}

	for name, required := range is {
		if required && inUse[name.Of] && !was[name] {
			breaks = append(breaks, name.Of+": "+name.Item+" is now required")
		}
	}
	slices.Sort(breaks)
	return breaks
}

// Check fails the test for each break that is not in the list of [Announced] breaks.
func Check(t testing.TB, breaks []string) {
	t.Helper()
	for _, found := range breaks {
		if _, announced := Announced()[found]; !announced {
			t.Errorf("%s\nKeep it working, or add the upgrade step to CHANGELOG.md and list the break in "+
				"testkit/previous/announced.go", found)
		}
	}
}
