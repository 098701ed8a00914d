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

// TestEachPageIsInTheNavigation finds without MkDocs what would fail `make docs`.
func TestEachPageIsInTheNavigation(t *testing.T) {
	t.Parallel()
	var listed []string
	for _, m := range navigationEntry.FindAllStringSubmatch(page(t, "../mkdocs.yml"), -1) {
		listed = append(listed, m[1])
	}
	pages := markdownPages(t, os.DirFS("."))
	for name := range pages {
		// TestDecisionsAreListedAndCitedOnesExist finds each decision in the index of decisions.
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

func TestGuidesHaveTheStandardSections(t *testing.T) {
	t.Parallel()
	_, guides, _ := strings.Cut(page(t, "../mkdocs.yml"), "\n  - Guides:\n")
	guides, _, found := strings.Cut(guides, "\n  - Concepts:\n")
	if !found {
		t.Fatal("the navigation has no Guides followed by Concepts")
	}

	names := []string{"install.md", "migrating.md"}
	for _, m := range navigationEntry.FindAllStringSubmatch(guides, -1) {
		switch name := m[1]; {
		case strings.HasPrefix(name, "deploy/"):
			names = append(names, "../"+name)
		case path.Dir(name) == ".", path.Base(name) == "README.md": // a provider's page is one step of its overview
			names = append(names, name)
		}
	}

	for _, name := range names {
		for _, heading := range []string{"## Prerequisites", "## Verify", "## Troubleshooting"} {
			if !strings.Contains(page(t, name), "\n"+heading+"\n") {
				t.Errorf("%s has no section %q", name, heading)
			}
		}
	}
}
