package access_test

import (
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/access"
)

const membership = "0123456789abcdef0123456789abcdef"

func stepAt(minute int, action string, detail ...string) audit.Record {
	r := audit.Record{Kind: audit.KindAdmin, Time: now.Add(time.Duration(minute) * time.Minute), RequestID: membership,
		Node: "c", Reason: action, Detail: map[string]string{"action": action, "user": "okta/eve"}}
	for pair := range slices.Chunk(detail, 2) {
		r.Detail[pair[0]] = pair[1]
	}
	return r
}

func TestAuditTrailCoversAllActivityDuringTemporaryMembership(t *testing.T) {
	t.Parallel()
	l := leaderWithStaff(t, onRequest)
	l.log.records = []audit.Record{stepAt(-5, "access.request"), stepAt(-2, "access.approve"), // the first of two approvals
		stepAt(0, "access.approve", "until", "2026-11-24T10:00:00Z"), stepAt(30, "access.withdraw")}
	trail, err := l.client().Trail(t.Context(), membership[:audit.ShortID])
	if err != nil {
		t.Fatal(err)
	}

	var found []access.Record
	addRecord := func(minute int, what, request string, detail map[string]string) *access.Record {
		r := audit.Record{Kind: audit.KindDecision, Time: now.Add(time.Duration(minute)*time.Minute + time.Second),
			Reason: what, RequestID: request, Actor: audit.Actor{Subject: "okta/eve"}, Detail: detail}
		if detail[audit.DetailEvent] != "" {
			r.Kind = audit.KindOutcome
		}
		found = append(found, access.Record{ID: what, Record: r})
		return &found[len(found)-1]
	}

	member := map[string]string{"access_requests": "other " + membership}
	command := map[string]string{audit.DetailEvent: "command"}
	addRecord(-9, "before", "old", nil)
	addRecord(-1, "at a proxy whose clock is behind", "a", member)
	addRecord(5, "in an older connection", "old", command)
	addRecord(6, "the bytes of a terminal", "a", map[string]string{audit.DetailEvent: audit.EventOutput})
	addRecord(7, "by an account with the subject as its address", "b", nil).Actor = audit.Actor{Subject: "x/y", Email: "okta/eve"}
	addRecord(40, "in a region that is cut off", "c", member)
	addRecord(41, "in a connection there", "c", command)
	addRecord(42, "afterwards", "old", command)

	var got []string
	for _, r := range trail.Select(found) {
		got = append(got, r.Reason)
	}
	want := []string{"access.request", "access.approve", "at a proxy whose clock is behind", "access.approve",
		"in an older connection", "access.withdraw", "in a region that is cut off", "in a connection there"}
	if diff := cmp.Diff(want, got); diff != "" {
		t.Error(diff)
	}

	var kinds []string
	for _, q := range trail.Queries() {
		kinds = append(kinds, q.Kind)
		if q.User != "okta/eve" || q.From.AsTime().After(found[1].Time) || q.To.AsTime().Before(now.Add(time.Hour)) {
			t.Errorf("query %v would miss records, want it to cover okta/eve for the whole membership", q)
		}
	}
	if !slices.Equal(kinds, []string{"", "event"}) {
		t.Errorf("query kinds = %q, want \"\" and \"event\"", kinds)
	}
}

func TestTrailRequiresUniqueMembershipID(t *testing.T) {
	t.Parallel()
	l := leaderWithStaff(t, onRequest)
	twin := stepAt(0, "access.request")
	twin.RequestID = membership[:10] + "ffff"
	l.log.records = []audit.Record{stepAt(0, "access.request"), stepAt(1, "access.refuse"), twin}

	for id, want := range map[string]fault.Kind{"0123": fault.Invalid, membership[:8]: fault.Conflict,
		"ffffffff": fault.NotFound} {
		if _, err := l.client().Trail(t.Context(), id); !fault.Is(err, want) {
			t.Errorf("Trail(%s) returned error %v, want kind %s", id, err, want)
		}
	}

	refused, err := l.client().Trail(t.Context(), membership)
	if err != nil || refused.Approved() || len(refused.Queries()) > 0 || len(refused.Select(nil)) != 2 {
		t.Errorf("Trail of a refused request = %+v, %v; want it unapproved, with no queries and only its 2 steps",
			refused, err)
	}
}

func TestTrailIgnoresCaseAndExplainsGroupNames(t *testing.T) {
	t.Parallel()
	l := leaderWithStaff(t, onRequest)
	l.log.records = []audit.Record{stepAt(0, "access.request")}

	if trail, err := l.client().Trail(t.Context(), strings.ToUpper(membership)); err != nil || trail.ID != membership {
		t.Errorf("Trail with an upper-case ID = %+v, %v; want the membership found", trail, err)
	}
	for _, group := range []string{"root", "dba", "temporary/release"} {
		if _, err := l.client().Trail(t.Context(), group); err == nil || !strings.Contains(err.Error(), "for a group") {
			t.Errorf("Trail(%s) returned error %v, want advice for a group name", group, err)
		}
	}
}
