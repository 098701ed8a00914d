package collect_test

import (
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/audit"
)

// Otherwise, access that was used only in the missing records would count as unused.
func TestLastOpenedReportsLogCompleteOnlySinceLastGap(t *testing.T) {
	t.Parallel()
	begin := time.Now().Add(-time.Minute).Truncate(time.Second)

	for name, tc := range map[string]struct {
		gap, resume int // gap is the index of the gap record, or -1; resume is the next record sent after the first ten
		since       time.Duration
	}{
		"nothing is missing":           {-1, 10, 0},
		"the node could not keep some": {15, 10, 15 * time.Second},
		"the aggregator has lost some": {-1, 20, 20 * time.Second},
	} {
		a, w := newArchiveFixture(t, nil), &writtenRun{node: "n1", run: audit.Run(begin.UnixMilli() << 16)}
		for i := range 30 {
			r := audit.Record{Kind: audit.KindDecision, Time: begin.Add(time.Duration(i) * time.Second)}
			if i == tc.gap {
				r.Kind, r.Gap = audit.KindGap, &audit.Span{Count: 1}
			}
			w.bodies = append(w.bodies, r.AppendJSON(nil))
		}

		w.send(t, a.Aggregator, 0, 10)
		w.send(t, a.Aggregator, tc.resume, 30)

		for _, after := range []time.Duration{0, 2 * time.Hour} { // first with segments, then with packs
			a.archive(t, after)
			if _, since, err := a.LastOpened(t.Context(), "", "", false); err != nil || since.Sub(begin) != tc.since {
				t.Errorf("%s: the log is complete from %s after the first record, want %s; error: %v",
					name, since.Sub(begin), tc.since, err)
			}
		}
	}
}

func TestLastOpenedCountsLoginsByAccountButNotTunnels(t *testing.T) {
	t.Parallel()
	begin := time.Now().Add(-time.Minute).Truncate(time.Second)
	a, w := newArchiveFixture(t, nil), &writtenRun{node: "n1", run: audit.Run(begin.UnixMilli() << 16)}
	for i, d := range []struct{ upstream, account, decision string }{
		{"ssh://a:22", "", audit.Allow}, {"ssh://a:22", "deploy", audit.Allow},
		{"ssh://a:22", "", audit.Allow}, {"ssh://a:22", "root", audit.Deny},
		{"postgres://b:5432", "", audit.Allow}, {"postgres://b:5432", "owner", audit.Deny},
		{"mysql://c:3306", "", audit.Allow}, {"tcp://d:6379", "", audit.Allow},
		{"node://px-2", "", audit.Allow},
	} {
		route, _, _ := strings.Cut(d.upstream, ":")
		r := audit.Record{Kind: audit.KindDecision, Time: begin.Add(time.Duration(i) * time.Second), Route: route,
			Method: "CONNECT", Destination: d.upstream, Decision: d.decision, Policies: []string{route + "#0"},
			Actor: audit.Actor{Subject: "okta/ana"}, Detail: map[string]string{"account": d.account}}
		w.bodies = append(w.bodies, r.AppendJSON(nil))
	}
	w.send(t, a.Aggregator, 0, len(w.bodies))

	for _, after := range []time.Duration{0, 2 * time.Hour} { // first with segments, then with packs
		a.archive(t, after)
		for detailed, want := range map[bool][]string{
			false: {"tcp   7s", "ssh   1s"},
			true:  {"tcp  tcp#0 7s", "ssh deploy ssh#0 1s"},
		} {
			all, _, err := a.LastOpened(t.Context(), "", "", detailed)
			var got []string
			for _, o := range all {
				got = append(got, strings.Join([]string{o.Route, o.Account, o.Policy, o.At.Sub(begin).String()}, " "))
			}
			if err != nil || !slices.Equal(got, want) {
				t.Errorf("LastOpened(detailed: %t) = %q, %v; want %q", detailed, got, err, want)
			}
		}
	}
}

func TestLastOpenedCountsOnlyLoginsThatServerAccepted(t *testing.T) {
	t.Parallel()
	begin := time.Now().Add(-time.Minute).Truncate(time.Second)
	a, w := newArchiveFixture(t, nil), &writtenRun{node: "n1", run: audit.Run(begin.UnixMilli() << 16)}
	write := func(r audit.Record, account string) {
		r.Time, r.Route, r.Actor.Subject = begin, "db", "okta/ana"
		r = r.With("account", account)
		w.bodies = append(w.bodies, r.AppendJSON(nil))
	}
	allowed := audit.Record{Kind: audit.KindDecision, Decision: audit.Allow, Policies: []string{"db#0"}}
	confirmed := audit.Record{Kind: audit.KindOutcome, Policies: []string{"db#0"}}

	for _, account := range []string{"rejected", "by-event", "by-outcome"} {
		write(allowed.With(audit.DetailLogin, audit.LoginPending), account)
	}
	write(audit.Record{Kind: audit.KindOutcome}.With(audit.DetailEvent, "connect"), "rejected")
	write(audit.Record{Kind: audit.KindOutcome, Reason: "the database refused the login"}, "rejected")
	write(confirmed.With(audit.DetailEvent, "logged_in"), "by-event")
	write(confirmed, "by-outcome")
	write(allowed, "release-0.8")
	w.send(t, a.Aggregator, 0, len(w.bodies))

	for _, after := range []time.Duration{0, 2 * time.Hour} { // first with segments, then with packs
		a.archive(t, after)
		all, _, err := a.LastOpened(t.Context(), "", "", true)
		var got []string
		for _, o := range all {
			got = append(got, o.Account+" "+o.Policy)
		}
		slices.Sort(got)
		if want := []string{"by-event db#0", "by-outcome db#0", "release-0.8 db#0"}; err != nil || !slices.Equal(got, want) {
			t.Errorf("LastOpened = %q, %v; want %q", got, err, want)
		}
	}
}
