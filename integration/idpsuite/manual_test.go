package idpsuite_test

import (
	"cmp"
	"os"
	"regexp"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/testkit/must"
)

const manual = "../../docs/identity-providers/README.md"

// checkManual fails the test unless the manual contains the given table rows.
func checkManual(t *testing.T, rows string) {
	t.Helper()
	if !strings.Contains(string(must.Get(os.ReadFile(manual))), "\n"+rows) {
		t.Errorf("%s must contain:\n%s", manual, rows)
	}
}

func row(cells ...string) string { return "| " + strings.Join(cells, " | ") + " |\n" }

// featureRow returns the provider's row in the manual's table of unsupported features.
func (t traits) featureRow() string {
	features := []struct {
		name      string
		supported bool
	}{
		{"groups", t.staff != ""},
		{"background rechecks", t.refreshes},
		{"`mfa`", t.mfa},
		{"`acr`", t.class != ""},
		{"reauthentication", !t.noAuthTime && !t.noReauth},
		{"outbound sign-out", t.acceptsSignOut},
		{"inbound sign-out", t.reportsSignOut},
	}

	var missing []string
	for _, f := range features {
		if !f.supported {
			missing = append(missing, f.name)
		}
	}
	return row(t.title, cmp.Or(strings.Join(missing, ", "), "none"))
}

func TestDocsCiteSourceOfEachSimulatedProvider(t *testing.T) {
	t.Parallel()
	checkManual(t, groupedRows(func(p profile) []string { return []string{p.source} }))
}

// groupedRows returns table rows for the simulated providers. Providers with the same cells share a row.
func groupedRows(cells func(profile) []string) string {
	var distinct []string
	titles := map[string][]string{}
	for _, p := range profiles() {
		joined := strings.Join(cells(p), " | ")
		if titles[joined] == nil {
			distinct = append(distinct, joined)
		}
		titles[joined] = append(titles[joined], markdownLink.ReplaceAllString(p.title, "$1"))
	}

	var rows strings.Builder
	for _, joined := range distinct {
		rows.WriteString(row(strings.Join(titles[joined], ", "), joined))
	}
	return rows.String()
}

var markdownLink = regexp.MustCompile(`\[(.*)\]\(.*\)`)
