package docs_test

import (
	"os"
	"path"
	"regexp"
	"slices"
	"strings"
	"testing"
)

var navigationEntry = regexp.MustCompile(`(?m)^ +- (?:.*: )?(\S+\.md)$`)

// TestEachPageIsInTheNavigation catches navigation errors that would fail `make docs`, without needing
// MkDocs.
func TestEachPageIsInTheNavigation(t *testing.T) {
	t.Parallel()
	var listed []string
	for _, m := range navigationEntry.FindAllStringSubmatch(page(t, "../mkdocs.yml"), -1) {
		listed = append(listed, m[1])
	}

	pages := markdownPages(t, os.DirFS("."))
	for name := range pages {
		// Decision pages are exempt: TestDecisionRecordsAreIndexedAndCitationsResolve checks that their own index lists
		// them.
		if !slices.Contains(listed, name) && !strings.HasPrefix(name, "decisions/0") {
			t.Errorf("%s is not in the navigation: add it to nav in mkdocs.yml", name)
		}
	}

	for _, name := range listed {
		_, inDocs := pages[name]
		if _, err := os.Stat(path.Join("..", name)); err != nil && !inDocs && name != "tour.md" {
			t.Errorf("nav in mkdocs.yml names %s, which does not exist", name)
		}
	}
}
