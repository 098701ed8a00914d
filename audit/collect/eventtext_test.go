package collect_test

import (
	"slices"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/collect"
)

func TestEventsAreFoundByTheirText(t *testing.T) {
	t.Parallel()
	a, written := newArchiveFixture(t, nil), &writtenRun{node: "n1", run: run}
	add := func(user, content string, detail map[string]string) {
		r := audit.Record{Kind: audit.KindOutcome, Time: time.Now(), RequestID: "4f1c20b7a9", Route: "db",
			Actor: audit.Actor{Subject: "okta/" + user, Email: user + "@example.com"}, Detail: detail}
		if content != "" {
			r.SetContent([]byte(content))
		}
		written.bodies = append(written.bodies, r.AppendWithContent(nil))
	}

	add("ana", "", map[string]string{"event": "statement", "piece": "1", "sql": "DROP\n\tTABLE \"Invoices_2025\""})
	add("bob", "", map[string]string{"event": "command", "command": "rm -r /srv/invoices_2025 # ask ana@example.com"})
	add("bob", "", map[string]string{"event": "logged_in", "piece": "11", "process": "4711"})
	add("bob", "abcdefghi invoices_2025", map[string]string{"event": "parameters"})
	add("bob", "", map[string]string{"event": "rename", "path": "/tmp/a", "to": "/srv/b"})
	for range 400 { // enough records to close the segment
		add("eve", "", map[string]string{"event": "statement", "sql": "SELECT 1"})
	}
	written.send(t, a.Aggregator, 0, len(written.bodies))

	for _, stored := range []string{"segments", "packs"} {
		if stored == "packs" {
			a.archive(t, 48*time.Hour)
			if len(a.files(t, ".parquet")) == 0 {
				t.Fatal("Archive created no pack, want at least one")
			}
		}

		for text, want := range map[string][]uint64{
			"invoices_2025":        {0, 1},
			`drop  table "invoice`: {0},
			"/srv":                 {1, 4},
			"ana@example.com":      {0, 1},
			"okta/ana":             {0},
			"4711":                 {2},
			"471":                  nil,
			"abcdefghi":            nil, // content is not searched
			"YWJjZGVmZ2hp":         nil, // nor is its stored base64 form
			"statement":            nil,
			" ":                    nil,
		} {
			var got []uint64
			for _, e := range entries(t, a.Aggregator, collect.Filter{Kind: collect.Events, Text: text, Newest: true, Limit: 9}) {
				if got = append(got, e.ID.Seq); e.Matches != uint64(len(want)) {
					t.Errorf("%s, search for %q: match count = %d, want %d", stored, text, e.Matches, len(want))
				}
			}
			if !slices.Equal(got, want) {
				t.Errorf("%s, search for %q: records = %v, want %v", stored, text, got, want)
			}
		}

		if got := entries(t, a.Aggregator, collect.Filter{Kind: collect.Events, Text: "invoices", User: "okta/bob"}); len(got) != 1 {
			t.Errorf("%s: search for invoices by bob found %d records, want 1", stored, len(got))
		}

		first := entries(t, a.Aggregator, collect.Filter{Kind: collect.Events, FirstEvents: true, Newest: true, Limit: 9})
		if len(first) != 1 || first[0].ID.Seq != 0 || first[0].Matches != 1 {
			t.Errorf("%s: FirstEvents search = %v, want record 0 as the only match", stored, first)
		}
	}
}

func TestTextSearchFindsCancelEvents(t *testing.T) {
	t.Parallel()
	a, written := newArchiveFixture(t, nil), &writtenRun{node: "n1", run: run}
	for _, event := range []string{"statement", "cancel", "not_cancelled"} {
		r := audit.Record{Kind: audit.KindOutcome, Time: time.Now(), Detail: map[string]string{"event": event}}
		written.bodies = append(written.bodies, r.AppendJSON(nil))
	}
	written.send(t, a.Aggregator, 0, len(written.bodies))

	for text, want := range map[string][]uint64{"Cancel": {1, 2}, "not_cancelled": {2}, "state": nil} {
		var got []uint64
		for _, e := range entries(t, a.Aggregator, collect.Filter{Text: text, Kind: collect.Events}) {
			got = append(got, e.ID.Seq)
		}
		if !slices.Equal(got, want) {
			t.Errorf("%q finds the records %v, want %v", text, got, want)
		}
	}
}
