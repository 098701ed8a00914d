package docs_test

import (
	"maps"
	"slices"
	"strings"
	"testing"

	"go.yaml.in/yaml/v4"

	"github.com/iapmesh/iapmesh/internal/release/compat"
)

func TestRemovedMetricsAreListedInCompatTable(t *testing.T) {
	t.Parallel()
	today := metricNames(t)
	gone := slices.DeleteFunc(metricMention.FindAllString(page(t, "../internal/release/compat/testdata/0.1/metrics.txt"), -1),
		func(name string) bool { return today[name] })

	var rows []string
	want := map[string]string{}
	for _, m := range compat.Metrics() {
		rows = append(rows, strings.Fields(m.Old)...)
		if m.New != "" {
			want[m.Old] = m.New
		}
		for _, name := range metricMention.FindAllString(m.New+m.Instead, -1) {
			if !today[name] {
				t.Errorf("the compat table entry for %s refers to %s, which the code does not define", m.Old, name)
			}
		}
	}

	slices.Sort(rows)
	if slices.Sort(gone); !slices.Equal(rows, gone) {
		t.Errorf("metrics removed since 0.1:\n%v\nthe compat table lists:\n%v\nwant the same names", gone, rows)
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

func TestUpgradeGuideLinksToTablesOfOldNames(t *testing.T) {
	t.Parallel()
	text := section(t, page(t, "upgrading-older.md"), "### Names of 0.1")
	for _, table := range []string{"commands", "fields", "rpcs", "metrics"} {
		if !strings.Contains(text, "(../internal/release/compat/"+table+".go)") {
			t.Errorf("upgrading-older.md does not link to the old %s", table)
		}
	}
}
