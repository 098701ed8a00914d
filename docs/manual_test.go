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

// README repeats the headline figures, so a new measurement must change both pages.
func TestREADMEFiguresMatchPerformancePage(t *testing.T) {
	t.Parallel()
	number := regexp.MustCompile(`\b\d[\d.]*\b`)
	figures := func(name, row string) []string {
		_, rest, _ := strings.Cut(page(t, name), "\n| "+row)
		line, _, _ := strings.Cut(rest, "\n")
		_, cells, _ := strings.Cut(line, "|")
		return number.FindAllString(cells, -1)
	}

	for headline, source := range map[string]string{
		"CPU time per HTTPS request": "Node ",
		"Revoke a user":              "Revoke a user, until they are refused",
		"Join a node":                "Join, until the first request",
		"Leader failover":            "Leader failover",
		"Idle leader":                "CPU use of the idle leader",
	} {
		got, measured := figures("../README.md", headline), figures("performance.md", source)
		unmeasured := func(figure string) bool { return !slices.Contains(measured, figure) }
		if len(got) == 0 || slices.ContainsFunc(got, unmeasured) {
			t.Errorf("README.md has %v for %q, but performance.md has %v", got, headline, measured)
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

// TestDecisionRecordsAreIndexedAndCitationsResolve also checks citations in Go comments, because TestLinksResolve
// only reads Markdown.
func TestDecisionRecordsAreIndexedAndCitationsResolve(t *testing.T) {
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
		case entry.IsDir() && isNonSourceDir(name):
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
