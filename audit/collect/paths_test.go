package collect_test

import (
	"fmt"
	"net/http"
	"os"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/collect"
)

// requestsFor returns a run of n1 with one request to wiki.example.com for each path.
func requestsFor(paths []string) *writtenRun {
	now := time.Now()
	w := &writtenRun{node: "n1", run: audit.Run(now.UnixMilli() << 16)}
	for i, path := range paths {
		r := audit.Record{Kind: audit.KindDecision, Decision: audit.Allow, Time: now.Add(time.Duration(i)),
			Host: "wiki.example.com:8443", Path: path}
		w.bodies = append(w.bodies, r.AppendJSON(nil))
	}
	return w
}

func TestIndexFindsPathsOfEveryDepthAndSpelling(t *testing.T) {
	t.Parallel()
	deep := strings.Repeat("/d", 8)
	all := []string{"", "/", "//", "*", ";x", "/admin", "/admin/", "/admin//x", "//admin", "/Admin", "/administer",
		"/%61dmin", "/admin%2fx", "/a/../admin", "/admin;jsessionid=", "/admin;/x", `/admin\x`, `/"q"/<b>`, "/ü/\x00",
		deep, deep + "/", deep + "x", deep + ";x", deep + "/1", deep + "/12", deep + "/1/2", deep + "/1;2",
		"/e" + deep + "/1", strings.Repeat("/d", 70), "/" + veryLong, "/" + veryLong + "/x"}
	for n := 126; n <= 129; n++ { // around the length at which the index truncates a deep path
		long := deep + "/" + strings.Repeat("y", n)
		all = append(all, long, long+"/z")
	}

	asked := map[string]bool{"/absent": true, deep + "/absent": true}
	for _, path := range all {
		for i := range len(path) + 1 {
			if strings.HasPrefix(path, "/") && i > 0 && (i == len(path) || path[i] == '/' || path[i] == ';') {
				asked[path[:i]] = true
			}
		}
	}

	a, w := newArchiveFixture(t, nil), requestsFor(all)
	w.send(t, a.Aggregator, 0, len(all))
	log := newReferenceLog(t, a, []*writtenRun{w})

	check := func(stage string) {
		for path := range asked {
			for _, f := range []collect.Filter{{Path: path}, {Text: path}, {Text: "https://wiki.example.com" + path}} {
				f.Newest, f.Limit = true, 3 // so that the index also has to count the other matches
				got, want := entries(t, a.Aggregator, f), log.scan(f)
				if !slices.EqualFunc(got, want, sameEntry) || (len(got) == 0) != strings.HasSuffix(path, "absent") {
					t.Errorf("%s: path %.200q, text %.200q:\ngot  %v\nwant %v", stage, f.Path, f.Text,
						summarizeEntries(got), summarizeEntries(want))
				}
			}
		}
	}

	a.archive(t, 0)
	check("index in memory")
	a.archive(t, 2*time.Hour)
	check("index file")
}

func TestSearchFindsPathAsBrowserShowsIt(t *testing.T) {
	t.Parallel()
	all := []string{"/a b/c", "/café", "/100%", "/a%2Fb", "/other"}
	a := newArchiveFixture(t, nil)
	requestsFor(all).send(t, a.Aggregator, 0, len(all))

	check := func(stage string) {
		for asked, want := range map[string]string{
			"/a%20b": "/a b/c", "/caf%C3%A9": "/café", "/100%25": "/100%", "/100%": "/100%", "/a%2Fb": "/a%2Fb",
		} {
			for _, f := range []collect.Filter{{Path: asked}, {Path: asked + "?x=1"}, {Text: asked + "#f"}, {Text: "https://wiki.example.com" + asked}} {
				if got := entries(t, a.Aggregator, f); len(got) != 1 || got[0].Record.Path != want {
					t.Errorf("%s: path %q, text %q: got %v, want the request for %s", stage, f.Path, f.Text,
						summarizeEntries(got), want)
				}
			}
		}
	}

	check("open segment")
	a.archive(t, 2*time.Hour)
	check("index file")
}

func TestSearchForPathOrHostReadsOnlyPacksWithResults(t *testing.T) {
	t.Parallel()
	const records = 1000
	deep := "/api" + strings.Repeat("/d", 20)
	var all []string
	for i := range records / 2 {
		all = append(all, fmt.Sprint("/api/v1/users/", i), fmt.Sprint(deep, "/", i))
	}

	a := newArchiveFixture(t, nil)
	requestsFor(all).send(t, a.Aggregator, 0, records)
	a.archive(t, 2*time.Hour)

	// A search fails if it reads a missing pack. Keep only the pack with the last records.
	packs := a.files(t, ".parquet")
	older := slices.DeleteFunc(packs, func(name string) bool { return strings.Contains(name, fmt.Sprint("_", records, "_")) })
	if len(older) == 0 {
		t.Fatal("all records are in one pack, want several")
	}
	for _, name := range older {
		if err := os.Remove(name); err != nil {
			t.Fatal(err)
		}
	}

	for _, tc := range []struct {
		filter collect.Filter
		want   uint64
	}{
		{collect.Filter{Path: "/admin"}, 0},
		{collect.Filter{Path: "/"}, records},
		{collect.Filter{Path: "/api/v1/users"}, records / 2},
		{collect.Filter{Path: "/api/v1/users/499"}, 1},
		{collect.Filter{Text: "/api/v1/users/499"}, 1},
		{collect.Filter{Path: deep}, records / 2},
		{collect.Filter{Path: deep + "/499"}, 1},
		{collect.Filter{Text: "wiki.example.com"}, records},
		{collect.Filter{Text: "shop.example.com"}, 0},
		{collect.Filter{Text: "GET wiki.example.com/api/v1/users/499"}, 1},
		{collect.Filter{Text: "https://shop.example.com/api"}, 0},
	} {
		tc.filter.Newest, tc.filter.Limit = true, 1

		var got uint64
		for _, e := range entries(t, a.Aggregator, tc.filter) {
			got = e.Matches
		}
		if got != tc.want {
			t.Errorf("path %q, text %q: %d matches, want %d", tc.filter.Path, tc.filter.Text, got, tc.want)
		}
	}
}

func TestSearchesStayCompleteWhileIndexInBucketIsRebuilt(t *testing.T) {
	t.Parallel()
	const records = 600
	var all []string
	for i := range records {
		all = append(all, fmt.Sprint("/admin/", i))
	}

	s := newBucketFixture(t)
	s.log = requestsFor(all)
	a, b := s.join("agg-a", nil), s.join("agg-b", nil)
	a.receive(0, records)
	s.advanceAndSync(2*time.Hour, a, b)

	check := func(stage string, members ...*bucketAggregator) {
		t.Helper()
		for _, m := range members {
			for _, f := range []collect.Filter{{Path: "/admin"}, {Text: "wiki.example.com/admin", Newest: true, Limit: records}} {
				if got := paths(t, m.Aggregator, f); !slices.Equal(got, all) {
					t.Errorf("%s: filter %+v found %d records, want %d", stage, f, len(got), records)
				}
			}
		}
	}

	// Like an upgrade, another block size makes agg-a ignore the index that agg-b still uses. The bucket accepts
	// only the first new index file, which stops the rebuild halfway.
	var uploads atomic.Int64
	s.Fail(func(r *http.Request) bool {
		return r.Method == http.MethodPut && strings.HasSuffix(r.URL.Path, ".index") && uploads.Add(1) > 1
	})
	a.restart(func(c *collect.Config) { c.SegmentBytes = 1 << 20 })
	if err := a.Archive(t.Context()); err == nil {
		t.Fatal("Archive succeeded, want it to fail at the second index file")
	}
	check("halfway", a, b)

	s.SetDown(false)
	s.advanceAndSync(2*time.Minute, a) // agg-a deletes the old index before agg-b notices
	check("after the old index is deleted", a, b)

	s.advanceAndSync(2*time.Minute, a, b)
	check("with both indexes", a, b)
}

func TestPackWithoutIndexYieldsRecordsOfNodeWithFastClock(t *testing.T) {
	t.Parallel()
	a := newArchiveFixture(t, nil)
	requestsFor([]string{"/admin"}).send(t, a.Aggregator, 0, 1)
	for _, file := range a.files(t, ".segment") { // the record is dated two hours after it was stored
		if err := os.Chtimes(file, time.Time{}, time.Now().Add(-2*time.Hour)); err != nil {
			t.Fatal(err)
		}
	}
	a.archive(t, 0)
	if len(a.files(t, ".parquet")) == 0 {
		t.Fatal("Archive created no pack, want one")
	}

	a.settings = func(c *collect.Config) { c.SegmentBytes = 1 << 20 } // outdates the index
	a.reopen(t)

	lastHour := collect.Filter{From: time.Now().Add(-time.Hour), Newest: true, Limit: 100}
	if got := paths(t, a.Aggregator, lastHour); len(got) != 1 {
		t.Errorf("search of the last hour found %v, want /admin", got)
	}
}
