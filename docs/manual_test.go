package docs_test

import (
	"io/fs"
	"os"
	"path"
	"regexp"
	"slices"
	"strings"
	"testing"
)

// TestPagesHaveNoDiaryAndNoFigures keeps the rules of "How the docs are written" in CONTRIBUTING.md.
func TestPagesHaveNoDiaryAndNoFigures(t *testing.T) {
	t.Parallel()
	diary := []string{"Before, ", "At first,", "first design", "n our tests", "our test machine", "We tried",
		"we tried", "We did not", "We measured", "older versions", "../shared"}
	figures := []string{"µs", "p50 ", "p99 "} // only benchmarks give these
	issue := regexp.MustCompile(`ssue #?\d+`)
	for name, text := range markdownPages(t, os.DirFS("..")) {
		for _, phrase := range slices.Concat(diary, issue.FindAllString(text, -1)) {
			if strings.Contains(text, phrase) && name != "docs/upgrading.md" {
				t.Errorf("%s: %q: say what is true today, and leave the history to the commit", name, phrase)
			}
		}
		for _, unit := range figures {
			if strings.Contains(text, unit) && name != "docs/performance.md" {
				t.Errorf("%s: %q: put a measured figure in docs/performance.md, and link to it", name, unit)
			}
		}
	}
}

func TestREADMEBeginsWithItsCommands(t *testing.T) {
	t.Parallel()
	firstScreen := strings.Join(strings.Split(page(t, "../README.md"), "\n")[:15], "\n")
	for _, want := range []string{"\nmake dev ", "\nmake test ", "https://echo.localhost:18443/"} {
		if !strings.Contains(firstScreen, want) {
			t.Errorf("README.md: the first 15 lines lack %q", want)
		}
	}
}

var (
	shellBlock    = regexp.MustCompile("(?ms)^ *```sh\n(.*?)^ *```$")
	shellVariable = regexp.MustCompile(`\$\{?([A-Z][A-Z_]*)`)
)

func TestShellExamplesSetTheirVariables(t *testing.T) {
	t.Parallel()
	for name := range markdownPages(t, os.DirFS(".")) {
		script := strings.Join(shellBlock.FindAllString(page(t, name), -1), "\n")
		for _, m := range shellVariable.FindAllStringSubmatch(script, -1) {
			set := regexp.MustCompile(`\b` + m[1] + `(=| in )`).MatchString(script)
			if !set && !slices.Contains([]string{"HOME", "PATH", "PWD", "USER"}, m[1]) {
				t.Errorf("%s: no example sets $%s", name, m[1])
			}
		}
	}
}

// TestDecisionsAreListedAndCitedOnesExist reads comments, too: TestLinksResolve sees only Markdown.
func TestDecisionsAreListedAndCitedOnesExist(t *testing.T) {
	t.Parallel()
	index, known := page(t, "decisions/README.md"), map[string]bool{}
	for name := range markdownPages(t, os.DirFS("decisions")) {
		known[name[:4]], known[name] = true, true
		if name != "README.md" && !strings.Contains(index, "("+name+")") {
			t.Errorf("decisions/README.md does not list %s", name)
		}
	}
	cited := regexp.MustCompile(`ecisions?[/ ](\d{4}(?:-[a-z0-9-]+\.md)?)`)
	err := fs.WalkDir(os.DirFS(".."), ".", func(name string, entry fs.DirEntry, err error) error {
		switch {
		case err != nil:
			return err
		case entry.IsDir() && isForeign(name):
			return fs.SkipDir
		case path.Ext(name) != ".go" && path.Ext(name) != ".md":
			return nil
		}
		for _, m := range cited.FindAllStringSubmatch(page(t, "../"+name), -1) {
			if !known[m[1]] {
				t.Errorf("%s cites decision %s, which does not exist", name, m[1])
			}
		}
		return nil
	})
	if err != nil {
		t.Fatal(err)
	}
}
