package docs_test

import (
	"fmt"
	"io/fs"
	"os"
	"path"
	"regexp"
	"slices"
	"strings"
	"testing"
	"testing/fstest"
)

// isNonSourceDir reports whether a directory is hidden, installed or built, and so not part of the source.
func isNonSourceDir(folder string) bool {
	base := path.Base(folder)
	return folder != "." && (base[0] == '.' || base == "node_modules" || folder == "dist")
}

// markdownPages returns the text of each Markdown file by its path, without code blocks.
func markdownPages(t *testing.T, fsys fs.FS) map[string]string {
	t.Helper()
	pages := map[string]string{}
	err := fs.WalkDir(fsys, ".", func(name string, entry fs.DirEntry, err error) error {
		switch {
		case err != nil:
			return err
		case entry.IsDir() && isNonSourceDir(name):
			return fs.SkipDir
		case path.Ext(name) != ".md":
			return nil
		}
		text, err := fs.ReadFile(fsys, name)
		pages[name] = fence.ReplaceAllString(string(text), "")
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	return pages
}

var (
	headingLine = regexp.MustCompile(`(?m)^#+ (.+)$`)
	notInAnchor = regexp.MustCompile(`[^\pL\pN _-]`)
	htmlAnchor  = regexp.MustCompile(`<a id="([^"]+)"`)
	linkTarget  = regexp.MustCompile(`\]\(([^)\s]+)\)`)
)

// anchors returns the fragments that GitHub generates for a page's headings, and the page's explicit HTML
// anchors.
func anchors(text string) (all []string) {
	seen := map[string]int{}
	for _, m := range headingLine.FindAllStringSubmatch(text, -1) {
		title := strings.ToLower(linkTarget.ReplaceAllString(m[1], ""))
		anchor := strings.ReplaceAll(notInAnchor.ReplaceAllString(title, ""), " ", "-")
		if seen[anchor]++; seen[anchor] > 1 {
			anchor = fmt.Sprintf("%s-%d", anchor, seen[anchor]-1)
		}
		all = append(all, anchor)
	}

	for _, m := range htmlAnchor.FindAllStringSubmatch(text, -1) {
		all = append(all, m[1])
	}
	return all
}

// brokenLinks returns the links within the repository that point to a missing file or heading.
func brokenLinks(t *testing.T, fsys fs.FS) (broken []string) {
	t.Helper()
	pages := markdownPages(t, fsys)
	for name, text := range pages {
		for _, m := range linkTarget.FindAllStringSubmatch(text, -1) {
			target, own := strings.CutPrefix(m[1], "https://github.com/iapmesh/iapmesh/blob/main/")
			file, anchor, _ := strings.Cut(target, "#")
			switch {
			case strings.Contains(file, ":"):
				continue
			case file == "":
				file = name
			case !own:
				file = path.Join(path.Dir(name), file)
			}
			if _, err := fs.Stat(fsys, file); err != nil {
				broken = append(broken, fmt.Sprintf("%s: %s: no such file", name, m[1]))
			} else if anchor != "" && !slices.Contains(anchors(pages[file]), anchor) {
				broken = append(broken, fmt.Sprintf("%s: %s: no such heading", name, m[1]))
			}
		}
	}
	slices.Sort(broken)
	return broken
}

func TestLinksResolve(t *testing.T) {
	t.Parallel()
	for _, link := range brokenLinks(t, os.DirFS("..")) {
		t.Errorf("broken link: %s", link)
	}
}

// TestReleasedLinksResolveInCurrentManual checks the links in released programs, alerts and deployment files, which users still
// follow after the manual has changed. Lines of the list must not be removed.
func TestReleasedLinksResolveInCurrentManual(t *testing.T) {
	t.Parallel()
	pages := markdownPages(t, os.DirFS(".."))
	for link := range strings.FieldsSeq(page(t, "testdata/released-links.txt")) {
		file, anchor, _ := strings.Cut(link, "#")
		if text, ok := pages[file]; !ok || anchor != "" && !slices.Contains(anchors(text), anchor) {
			t.Errorf("%s no longer resolves", link)
		}
	}
}

func TestLinkCheckerDetectsBrokenLinks(t *testing.T) {
	t.Parallel()
	got := brokenLinks(t, fstest.MapFS{
		"README.md": {Data: []byte("[a](docs/a.md#meshyaml-cors) [b](docs/b.md) [c](https://example.com/c.md)\n")},
		"docs/a.md": {Data: []byte("## `mesh.yaml` (CORS)\n```\n# comment\n```\n[a](#comment) [up](../README.md)\n")},
	})
	want := []string{"README.md: docs/b.md: no such file", "docs/a.md: #comment: no such heading"}
	if !slices.Equal(got, want) {
		t.Errorf("brokenLinks = %q, want %q", got, want)
	}
}
