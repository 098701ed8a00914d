package main

import (
	"errors"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/internal/release/surface"
)

func TestReportPrintsEachComparisonAndFailsOnProblems(t *testing.T) {
	t.Parallel()
	fine := func() ([]string, error) { return nil, nil }
	for want, first := range map[string]func() ([]string, error){
		"a: compatible\n":                 fine,
		"a: INCOMPATIBLE\n  x: removed\n": func() ([]string, error) { return []string{"x: removed"}, nil },
		"a: NOT COMPARED: no program\n":   func() ([]string, error) { return nil, errors.New("no program") },
		"a: NOT COMPARED: found nothing in the release\n": func() ([]string, error) {
			return breaks(surface.New(), surface.New())
		},
	} {
		var out strings.Builder
		err := report(&out, []comparison{{"a", first}, {"b", fine}})
		if out.String() != want+"b: compatible\n" || (err == nil) != (want == "a: compatible\n") {
			t.Errorf("report printed %q and returned %v; want the first lines %q, and an error unless all are compatible",
				out.String(), err, want)
		}
	}
}

// apidiff exits with status 0 even when it has findings, and writes notes to standard error. This test is
// not parallel, because a script cannot be executed while another test's child process holds it open for
// writing.
func TestGoBreaksParsesAPIDiffOutput(t *testing.T) {
	dir := t.TempDir()
	apidiff := filepath.Join(dir, "apidiff")
	script := "#!/bin/sh\necho 'Ignoring internal package' >&2\n[ \"$2\" = -w ] || echo '- ./node.Run: removed'\n"
	if err := os.WriteFile(apidiff, []byte(script), 0o700); err != nil {
		t.Fatal(err)
	}

	source := &tree{dir: dir, work: dir}
	found, err := goBreaks(t.Context(), apidiff, source, source)
	if err != nil || !slices.Equal(found, []string{"- ./node.Run: removed"}) {
		t.Errorf("goBreaks = %q, %v; want only the removal of node.Run", found, err)
	}

	if _, err := goBreaks(t.Context(), filepath.Join(dir, "missing"), source, source); err == nil {
		t.Error("goBreaks succeeded without an apidiff binary, want an error")
	}
}

func TestReportNewNamesFailsForUnlistedName(t *testing.T) {
	t.Parallel()
	var out strings.Builder
	if err := reportNewNames(&out, nil); err != nil {
		t.Errorf("reportNewNames without findings: got error %v, want none", err)
	}

	err := reportNewNames(&out, []string{"node.Run: is new"})
	if err == nil || !strings.Contains(err.Error(), newNamesFile) || !strings.Contains(out.String(), "node.Run") {
		t.Errorf("reportNewNames printed %q and returned %v; want node.Run printed, and an error that names the list file",
			out.String(), err)
	}
}
