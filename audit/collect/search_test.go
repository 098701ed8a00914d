package collect_test

import (
	"cmp"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"reflect"
	"slices"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/auditfacts"
	"github.com/iapmesh/iapmesh/audit/collect"
	"github.com/iapmesh/iapmesh/internal/wire/scheme"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/tier"
)

// referenceLog holds each node's records as a search should return them. It is the model that searches are
// compared with.
type referenceLog map[string][]collect.Entry

// newReferenceLog decodes every record. A record dated next year takes the time at which it was stored.
// Only the aggregator knows that time, so the function checks that it is recent.
func newReferenceLog(t *testing.T, a *archiveFixture, runs []*writtenRun) referenceLog {
	t.Helper()
	stored, log := map[audit.ID]time.Time{}, referenceLog{}
	for _, e := range entries(t, a.Aggregator, collect.Filter{}) {
		stored[e.ID] = e.Record.Time
	}

	for _, w := range runs {
		for seq, body := range w.bodies {
			r, err := audit.Decode(body)
			if err != nil {
				continue
			}
			id := audit.ID{Node: w.node, Run: w.run.String(), Seq: uint64(seq)}
			if r = a.writer(w.node).Read(r); time.Until(r.Time) > time.Hour {
				r = r.With("node_time", r.Time.Format(time.RFC3339Nano))
				if r.Time = stored[id]; time.Since(r.Time).Abs() > 30*time.Minute {
					t.Fatalf("record %s, dated next year, has the time %s; want the time at which it was stored", id, r.Time)
				}
			}
			log[w.node] = append(log[w.node], collect.Entry{ID: id, Record: r})
		}
	}
	return log
}

func entries(t *testing.T, a *collect.Aggregator, f collect.Filter) (all []collect.Entry) {
	t.Helper()
	for e, err := range a.Records(t.Context(), f) {
		if err != nil {
			t.Fatal(err)
		}
		all = append(all, e)
	}
	return all
}

// scan applies the filter to every record, and merges the nodes' results by time. It starts from the end if
// the filter asks for the newest records.
func (log referenceLog) scan(f collect.Filter) (out []collect.Entry) {
	var lists [][]*collect.Entry
	matches, direction, selects := 0, 1, collect.Selects(f)
	if f.Newest && f.Limit > 0 {
		direction = -1
	}

	for _, all := range log {
		var list []*collect.Entry
		for i := range all {
			if selects(&all[i].Record) {
				list, matches = append(list, &all[i]), matches+1
			}
		}
		if direction < 0 {
			slices.Reverse(list)
		}
		lists = append(lists, list)
	}

	for range min(matches, cmp.Or(f.Limit, matches)) {
		lists = slices.DeleteFunc(lists, func(l []*collect.Entry) bool { return len(l) == 0 })
		slices.SortFunc(lists, func(x, y []*collect.Entry) int {
			return direction * cmp.Or(x[0].Record.Time.Compare(y[0].Record.Time), cmp.Compare(x[0].ID.Node, y[0].ID.Node))
		})
		if out, lists[0] = append(out, *lists[0][0]), lists[0][1:]; direction < 0 {
			out[len(out)-1].Matches = uint64(matches)
		}
	}

	if direction < 0 {
		slices.Reverse(out)
	}
	return out
}

func sameEntry(x, y collect.Entry) bool {
	return x.ID == y.ID && x.Matches == y.Matches && string(x.Record.AppendJSON(nil)) == string(y.Record.AppendJSON(nil))
}

func summarizeEntries(all []collect.Entry) (out []string) {
	for _, e := range all[:min(len(all), 10)] {
		out = append(out, fmt.Sprint(e.ID, " of ", e.Matches))
	}
	return out
}

// compareSummary compares Summarize with the reference log. Summarize does not count copies, so the records
// of n3 are excluded.
func (log referenceLog) compareSummary(t *testing.T, a *archiveFixture, key string, f collect.Filter) {
	t.Helper()
	req := &iapmeshv1.SummarizeRequest{ProvisioningKeys: []string{key}, From: timestamppb.New(f.From),
		To: timestamppb.New(f.To)}
	want, got, subjects := map[[2]string]uint64{}, map[[2]string]uint64{}, map[string]bool{}

	f.ProvisioningKeys = map[string]bool{key: true}
	for _, e := range log.scan(f) {
		switch r := e.Record; {
		case r.Kind != audit.KindDecision && r.Kind != audit.KindSignIn, r.Node == "n3",
			r.Decision == audit.Deny && r.Actor.Subject == "":
			continue
		case r.Kind == audit.KindDecision:
			want[[2]string{r.Route, r.Decision}]++
		case r.Decision == audit.Deny:
			want[[2]string{"sign-ins", "refused"}]++
		case r.Detail["by"] == "provider":
			want[[2]string{"sign-ins"}]++
		}
		subjects[e.Record.Actor.Subject] = true
	}
	delete(subjects, "")

	resp, names := must.Get(a.Summarize(t.Context(), req)), []string(nil)
	for _, k := range resp.Keys {
		got[[2]string{"sign-ins"}], got[[2]string{"sign-ins", "refused"}], names = k.SignIns, k.SignInsRefused, k.Subjects
		for _, d := range k.Decisions {
			got[[2]string{d.Route, d.Decision}] += d.Records
		}
	}
	maps.DeleteFunc(got, func(_ [2]string, n uint64) bool { return n == 0 })

	if !maps.Equal(got, want) || !slices.Equal(names, slices.Sorted(maps.Keys(subjects))) || len(resp.Checkpoints) != 2 {
		t.Errorf("summary for %+v:\ngot %v, subjects %.20q, %d checkpoints; want 2 checkpoints and\n%v",
			f, got, names, len(resp.Checkpoints), want)
	}
}

func (log referenceLog) compareLastOpened(t *testing.T, a *archiveFixture, subject, route string) {
	t.Helper()
	want, got := map[[2]string]int64{}, map[[2]string]int64{}
	for _, e := range log.scan(collect.Filter{Kind: audit.KindDecision, Decision: audit.Allow, Route: route}) {
		if k := [2]string{e.Record.Actor.Subject, e.Record.Route}; k[0] != "" && k[1] != "" &&
			k[0] == cmp.Or(subject, k[0]) &&
			(e.Record.Detail["account"] != "" || !scheme.Of(e.Record.Destination).Gateway) {
			want[k] = max(want[k], e.Record.Time.Unix())
		}
	}

	opened, _, err := a.LastOpened(t.Context(), subject, route, false)
	for _, o := range opened {
		got[[2]string{o.Subject, o.Route}] = o.At.Unix()
	}
	if err != nil || !reflect.DeepEqual(got, want) {
		t.Errorf("LastOpened(%.20q, %q) differs from the reference: %d pairs, error %v; want %d pairs",
			subject, route, len(got), err, len(want))
	}
}

func (log referenceLog) compareRefusals(t *testing.T, a *archiveFixture, from time.Time) {
	t.Helper()
	want, got := map[string]uint64{}, map[string]uint64{}
	for _, e := range log.scan(collect.Filter{Decision: audit.Deny, From: from}) {
		r := e.Record
		if f := auditfacts.Of(&r); f.Refusals > 0 { // the "refusals" column of a CSV export
			want[fmt.Sprint(r.Time.Unix()/60, f.Route, r.Region, cmp.Or(f.Email, f.Subject, r.SourceIP))] += f.Refusals
		}
	}

	req := &iapmeshv1.SummarizeRequest{Refusals: true, Copies: true, From: timestamppb.New(from)}
	for _, c := range must.Get(a.Summarize(t.Context(), req)).Refusals {
		got[fmt.Sprint(c.Minute, c.Route, c.Region, c.Who)] += c.Records
	}
	if !maps.Equal(got, want) {
		t.Errorf("refusal counts since %s differ from the reference: %d groups, want %d", from, len(got), len(want))
	}
}

func TestSearchResultsMatchReferenceScan(t *testing.T) {
	tier.LongWithoutRace(t)

	t.Parallel()
	const records = 1500
	c, a := newGenerator(1), newArchiveFixture(t, nil)
	runs := c.runs(records)
	for _, w := range runs[:3] {
		w.send(t, a.Aggregator, 0, len(w.bodies))
	}

	// The store has only copies of the records of n3, in overlapping lanes.
	n3 := runs[3]
	for lane, span := range map[string][2]int{"copy-1": {0, 300}, "copy-2": {250, len(n3.bodies)}, "copy-3": {40, 90}} {
		other, dir := newArchiveFixture(t, nil), filepath.Join("n3", n3.run.String())
		n3.send(t, other.Aggregator, span[0], span[1])
		if err := os.CopyFS(filepath.Join(a.dir, dir, lane), os.DirFS(filepath.Join(other.dir, dir))); err != nil {
			t.Fatal(err)
		}
	}

	compare := func(stage string, filters int) {
		log, found := newReferenceLog(t, a, runs), 0
		for range filters {
			f := c.filter(records)
			got, want := entries(t, a.Aggregator, f), log.scan(f)
			if found += min(len(want), 1); !slices.EqualFunc(got, want, sameEntry) {
				t.Fatalf("%s: filter %+v found %d records, want %d:\ngot  %v\nwant %v",
					stage, f, len(got), len(want), summarizeEntries(got), summarizeEntries(want))
			}
		}
		if found < filters/4 {
			t.Errorf("%s: only %d of %d random filters select a record, want at least a quarter", stage, found, filters)
		}

		for range filters / 10 {
			log.compareSummary(t, a, c.key(), collect.Filter{From: c.time(c.IntN(records) - records/2),
				To: c.time(c.IntN(2 * records))})
			if a.convert.Load() {
				log.compareRefusals(t, a, c.time(c.IntN(records)))
				log.compareLastOpened(t, a, sometimes(c, 2, c.subject()), sometimes(c, 2, c.route()))
			}
		}
	}

	compare("without an index", 30)
	a.archive(t, 0)
	compare("packs and open segments", 150)

	a.archive(t, 2*time.Hour)
	a.archive(t, 2*time.Minute)
	packs, indexes := a.files(t, ".parquet"), a.files(t, ".index")
	if len(packs) < 12 || len(indexes) > len(packs)-7 {
		t.Fatalf("got %d packs and %d index files, want at least 12 packs and at least 7 fewer index files after merging",
			len(packs), len(indexes))
	}
	a.reopen(t)
	compare("merged, after a restart", 100)

	for _, path := range indexes {
		data := must.Get(os.ReadFile(path))
		for i := range len(data) / 2 {
			data[i] ^= byte(i % 97 / 96)
		}
		if err := os.WriteFile(path, data, 0o600); err != nil {
			t.Fatal(err)
		}
	}
	compare("with a damaged index", 10)

	a.archive(t, 0)
	a.noProxy.Store(true)
	compare("with an index that believed too much of n2", 10)
	a.archive(t, 0)
	compare("with a new index", 30)
}
