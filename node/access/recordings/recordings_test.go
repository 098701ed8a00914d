package recordings_test

import (
	"context"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/node/access"
	"github.com/iapmesh/iapmesh/node/access/recordings"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// fakeAuditLog holds records in chronological order, and supports the filters that List depends on.
type fakeAuditLog struct {
	records  []access.Record
	searches int
}

func (l *fakeAuditLog) Search(_ context.Context, req *iapmeshv1.QueryRequest) (*access.Found, error) {
	l.searches++
	found := slices.DeleteFunc(slices.Clone(l.records), func(r access.Record) bool {
		return r.IsEvent() != (req.Kind == "event") || !r.IsEvent() && req.Kind != "" && req.Kind != string(r.Kind) ||
			req.FirstEvents && r.Detail["piece"] != "1" ||
			req.RequestId != "" && req.RequestId != r.RequestID ||
			req.From != nil && r.Time.Before(req.From.AsTime()) || req.To != nil && !r.Time.Before(req.To.AsTime())
	})
	kept := found
	if req.Limit > 0 {
		kept = found[max(0, len(found)-int(req.Limit)):]
	}
	return &access.Found{Records: kept, Matches: uint64(len(found))}, nil
}

// newLog returns a log with 130 terminal recordings on three servers. Two recordings begin each second, and
// each begins the given duration after its decision record.
func newLog(after time.Duration) *fakeAuditLog {
	l := new(fakeAuditLog)
	for i := range 130 {
		at := time.Unix(int64(10_000+i/2), 0)
		for _, r := range []audit.Record{
			{Kind: audit.KindDecision, Time: at.Add(-after), Host: fmt.Sprintf("web-%d.example.com:22", i%3),
				Destination: fmt.Sprintf("ssh://10.0.0.1:%d", 2200+i%3),
				Detail:      map[string]string{"account": "deploy"}},
			{Kind: audit.KindOutcome, Time: at, Detail: map[string]string{"event": "resize", "piece": "1"}},
			{Kind: audit.KindOutcome, Time: at, Detail: map[string]string{"event": "shell", "piece": "2"}},
			{Kind: audit.KindOutcome, Time: at.Add(time.Minute), DurationMS: 60_000},
			{Kind: audit.KindDecision, Time: at, Host: "forged.example.com", Node: "stolen"},
		} {
			r.RequestID, r.Route, r.Actor.Email = fmt.Sprint(i), "fleet", "ana@example.com"
			l.records = append(l.records, access.Record{Record: r})
		}
	}

	slices.SortStableFunc(l.records, func(a, b access.Record) int { return a.Time.Compare(b.Time) })
	return l
}

func TestListPaginationReturnsEachRecordingOnce(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		after  time.Duration
		server string
	}{
		"all":                      {},
		"a server's label":         {server: "web-1"},
		"a server's host":          {server: "Web-1.example.com"},
		"with its port":            {server: "web-1.example.com:22"},
		"the upstream":             {server: "10.0.0.1:2201"},
		"long after the decisions": {after: time.Hour, server: "web-1"},
	} {
		l := newLog(c.after)

		var got, want []recordings.Recording
		for i := 129; i >= 0; i-- {
			if c.server == "" || i%3 == 1 {
				want = append(want, recordings.Recording{RequestID: fmt.Sprint(i), Time: time.Unix(int64(10_000+i/2), 0),
					User: "ana@example.com", Route: "fleet", Kind: "terminal", Account: "deploy", DurationMS: 60_000,
					Server: fmt.Sprintf("web-%d.example.com", i%3)})
			}
		}

		f := recordings.Filter{Server: c.server, Limit: 25}
		for range 20 {
			l.searches = 0
			page, err := recordings.List(t.Context(), l, f)
			if err != nil || len(page.Recordings) > f.Limit+1 || l.searches > 53 || c.after == 0 && l.searches > 3 {
				t.Fatalf("%s: List: error %v after %d searches, page %v; want no error, at most Limit+1 recordings, and at most 3 searches (53 if the decisions are much older)",
					name, err, l.searches, page)
			}
			got, f.To = append(got, page.Recordings...), timestamppb.New(page.Older)
			if page.Older.IsZero() {
				break
			}
		}

		if diff := cmp.Diff(want, got); diff != "" {
			t.Errorf("%s: recordings (-want +got):\n%s", name, diff)
		}
	}
}

func TestNodeRestartsAreLookedUpOnlyForUnfinishedRecordings(t *testing.T) {
	t.Parallel()
	began, restarted := time.Unix(100, 0), time.Unix(200, 0)
	l := &fakeAuditLog{records: []access.Record{
		{Record: audit.Record{Kind: audit.KindRun, Node: "steady", Time: time.Unix(50, 0)}},
		{Record: audit.Record{Kind: audit.KindRun, Node: "killed", Time: restarted}},
	}}

	recordings.Restarts(t.Context(), l, []recordings.Recording{{Time: began, DurationMS: 1}})
	if l.searches != 0 {
		t.Errorf("searches for a finished recording = %d, want 0", l.searches)
	}

	got := recordings.Restarts(t.Context(), l, []recordings.Recording{{Time: began, Node: "killed"}})
	if diff := cmp.Diff(map[string]time.Time{"killed": restarted}, got); diff != "" {
		t.Errorf("restart times (-want +got):\n%s", diff)
	}
}
