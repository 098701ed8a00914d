package docs_test

import (
	"cmp"
	"maps"
	"regexp"
	"slices"
	"strings"
	"testing"

	"go.yaml.in/yaml/v4"

	"github.com/iapmesh/iapmesh/internal/release/compat"
)

func TestEachReleasedMetricIsThereOrHasARow(t *testing.T) {
	t.Parallel()
	today := metricNames(t)
	gone := slices.DeleteFunc(mentioned.FindAllString(page(t, "../internal/release/compat/testdata/0.1/metrics.txt"), -1),
		func(name string) bool { return today[name] })
	var rows []string
	want := map[string]string{}
	for _, m := range compat.Metrics() {
		rows = append(rows, strings.Fields(m.Old)...)
		if m.New != "" {
			want[m.Old] = m.New
		}
		for _, name := range mentioned.FindAllString(m.New+m.Instead, -1) {
			if !today[name] {
				t.Errorf("the row of %s names %s, which no node has", m.Old, name)
			}
		}
	}
	slices.Sort(rows)
	if slices.Sort(gone); !slices.Equal(rows, gone) {
		t.Errorf("these metrics are gone:\n%v\nthe table has:\n%v", gone, rows)
	}

	var file struct {
		Groups []struct {
			Rules []struct{ Record, Expr string }
		}
	}
	if err := yaml.Unmarshal([]byte(page(t, "../deploy/prometheus/old-names.yaml")), &file); err != nil {
		t.Fatal(err)
	}
	got := map[string]string{}
	for _, g := range file.Groups {
		for _, r := range g.Rules {
			got[r.Record] = r.Expr
		}
	}
	if !maps.Equal(got, want) {
		t.Errorf("old-names.yaml records %v, want %v", got, want)
	}
}

var quoted = regexp.MustCompile(`"([^"]+)"`)

// oldNameRows are the rows that upgrading.md must have, by heading.
func oldNameRows() map[string][]string {
	rows := map[string][]string{}
	add := func(heading, old, successor, note, instead string) {
		works, now := "yes", successor
		if instead != "" {
			works, now = "no", instead
		} else if note != "" {
			now += ": " + note
		}
		rows[heading] = append(rows[heading], "| "+old+" | "+works+" | "+quoted.ReplaceAllString(now, "`$1`")+" |")
	}
	one := func(name string) string { return "`" + name + "`" }
	list := func(names string) string { return one(strings.ReplaceAll(names, " ", "`, `")) }
	commands := compat.Commands()
	for i, c := range commands {
		if i == 0 || !strings.HasPrefix(commands[i-1].Old, c.Old+" ") { // no row for a group
			add("Commands", one(c.Old), one(c.New), "", c.Instead)
		}
	}
	for _, f := range compat.Flags() {
		add("Flags", one(strings.TrimSpace(f.Command+" "+f.Old)), one(f.New), f.Note, f.Instead)
	}
	for _, f := range compat.Fields() {
		where, old := cmp.Or(f.Kind, string(f.File)), list(f.Old)
		if f.In != "" {
			where += ", in " + one(f.In)
		}
		if f.KeyTo != "" {
			old = "`PROPFIND` and other rare methods"
		}
		add("Fields", where+": "+old, list(f.New), f.Note, f.Instead)
	}
	for _, r := range compat.RPCs() {
		if r.Instead != "" {
			r.Instead = one(r.Instead)
		}
		add("RPCs", one(r.Old), one(r.New), "", r.Instead)
	}
	for _, m := range compat.Metrics() {
		if strings.HasPrefix(m.Instead, "iapmesh") {
			m.Instead = one(m.Instead)
		}
		add("Metrics", list(m.Old), one(m.New), "", m.Instead)
	}
	return rows
}

func TestUpgradingHasTheTablesOfOldNames(t *testing.T) {
	t.Parallel()
	for heading, want := range oldNameRows() {
		text := section(t, page(t, "upgrading.md"), "### "+heading)
		got := regexp.MustCompile(`(?m)^\| .*$`).FindAllString(text, -1)
		if len(got) == 0 || !slices.Equal(got[1:], want) {
			t.Errorf("upgrading.md: the table of %q must have these rows:\n%s", heading, strings.Join(want, "\n"))
		}
	}
}
