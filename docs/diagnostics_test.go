package docs_test

import (
	"fmt"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/iapmesh/iapmesh/testkit/must"
)

var codeDeclaration = regexp.MustCompile(`(?m)^\t\w+ += "(.*?)"(?: +// (.*))?$`)

// The page is also the record of released codes, so a row may be added but never removed or renamed.
func TestDiagnosticCodesAreDocumented(t *testing.T) {
	t.Parallel()
	row := regexp.MustCompile("(?m)^\\| `.*$")
	page := string(must.Get(os.ReadFile("diagnostics.md")))

	for family, heading := range map[string]string{"check": "Checks", "finding": "Findings",
		"error": "Errors", "cause": "Causes in the audit log"} {
		source := string(must.Get(os.ReadFile("../internal/diag/" + family + "codes.go")))
		var want []string
		for _, m := range codeDeclaration.FindAllStringSubmatch(source, -1) {
			want = append(want, fmt.Sprintf("| `%s` | %s |", m[1], m[2]))
		}

		_, section, _ := strings.Cut(page, "\n## "+heading+"\n")
		section, _, _ = strings.Cut(section, "\n## ")
		if diff := cmp.Diff(want, row.FindAllString(section, -1)); diff != "" || len(want) == 0 {
			t.Errorf("%s (-internal/diag +diagnostics.md); released codes must not change:\n%s", heading, diff)
		}
	}
}

// A warning's code stands in the row of its kind. As in diagnostics.md, a released code must stay.
func TestWarningCodesAreDocumented(t *testing.T) {
	t.Parallel()
	var want []string
	for _, m := range codeDeclaration.FindAllStringSubmatch(page(t, "../internal/diag/warningcodes.go"), -1) {
		want = append(want, fmt.Sprintf("`%s`: %s", m[1], m[2]))
	}

	var got []string
	lastCell := regexp.MustCompile("(?m)\\| (`\\w+`: [^|\n]*) \\|$")
	for _, m := range lastCell.FindAllStringSubmatch(page(t, "warnings.md"), -1) {
		got = append(got, strings.Split(m[1], "<br>")...)
	}

	slices.Sort(want)
	slices.Sort(got)
	if diff := cmp.Diff(want, got); diff != "" || len(want) == 0 {
		t.Errorf("warning codes (-internal/diag +warnings.md); released codes must not change:\n%s", diff)
	}
}
