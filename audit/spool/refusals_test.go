package spool_test

import (
	"bytes"
	"context"
	"fmt"
	"log/slog"
	"net/netip"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/auditfacts"
	"github.com/iapmesh/iapmesh/audit/spool"
)

func TestRefusalsAreCountedPerSource(t *testing.T) {
	t.Parallel()
	s, _ := startSpool(t, config(t.TempDir()))
	r := spool.NewRefusals(s, slog.New(slog.DiscardHandler))

	for range 1000 {
		r.Count(netip.MustParseAddr("203.0.113.7"), "billing", "no session")
		r.Count(netip.MustParseAddr("::ffff:203.0.113.7"), "billing", "no session")
	}
	r.Count(netip.MustParseAddr("2001:db8::1"), "billing", "no session")
	r.Count(netip.MustParseAddr("2001:db8::2%eth0"), "billing", "no session")
	r.Count(netip.Addr{}, "", "no session")

	ended, end := context.WithCancel(t.Context())
	end()
	if err := r.Run(ended); err != nil { // Run flushes the counts when it returns
		t.Fatal(err)
	}

	got := map[string]uint64{}
	for _, rec := range readUntilProved(t, s, nil, s.RunName(), 4)[s.RunName()].records[1:] {
		if rec.Kind != audit.KindRefusals || rec.Refusals.Reason != "no session" ||
			rec.Refusals.From.After(rec.Refusals.To) {
			t.Errorf("record = %+v, want a refusal count with the reason \"no session\" and a valid time span", rec)
		}
		got[rec.SourceIP] = rec.Refusals.Count
	}
	if len(got) != 3 || got["203.0.113.7"] != 2000 || got["2001:db8::/64"] != 2 || got[""] != 1 {
		t.Errorf("refusals by source = %v, want 2000 for 203.0.113.7, 2 for 2001:db8::/64 and 1 without a source", got)
	}
}

// The request ID on the page of a failed sign-in must lead to a record with the reason. Later refusals are
// only counted, so that an unauthenticated client cannot fill the audit log.
func TestFirstRefusalsFromSourceAreRecordedIndividually(t *testing.T) {
	t.Parallel()
	s, _ := startSpool(t, config(t.TempDir()))
	var log bytes.Buffer
	r := spool.NewRefusals(s, slog.New(slog.NewTextHandler(&log, nil)))

	for i := range 1000 {
		r.Record(netip.AddrFrom16([16]byte{0x20, 1, 15: byte(i)}), &audit.Record{Kind: audit.KindSignIn,
			Decision: audit.Deny, RequestID: fmt.Sprint("id-", i), Reason: "no\ncookie", Status: 403})
	}
	r.Record(netip.MustParseAddr("203.0.113.7"), &audit.Record{Kind: audit.KindDecision, RequestID: "has-one",
		DecisionID: audit.ID{Node: "n", Run: "r", Seq: 1}})

	ended, end := context.WithCancel(t.Context())
	end()
	if err := r.Run(ended); err != nil {
		t.Fatal(err)
	}

	records := readUntilProved(t, s, nil, s.RunName(), 62)[s.RunName()].records[1:]
	count := records[len(records)-1]
	if len(records) != 61 || records[59].RequestID != "id-59" || records[59].Reason != "no\ncookie" ||
		count.Kind != audit.KindRefusals || count.Refusals.Count != 940 || count.SourceIP != "2001::/64" {
		t.Errorf("got %d records, the last being %+v; want 60 refusals and then a count of 940 for 2001::/64",
			len(records), count)
	}

	lines := strings.Split(strings.TrimSpace(log.String()), "\n")
	if len(lines) != 61 || !strings.Contains(lines[59], `request_id=id-59 status=403 host="" reason="no\ncookie"`) ||
		!strings.Contains(lines[60], "request_id=has-one") {
		t.Errorf("log has %d lines, want 61 that end with the requests id-59 and has-one: %s", len(lines), log.String())
	}
}

func TestRefusalCountRecordIncludesRouteAndKey(t *testing.T) {
	t.Parallel()
	s, _ := startSpool(t, config(t.TempDir()))
	r := spool.NewRefusals(s, slog.New(slog.DiscardHandler))
	for range 100 {
		r.Record(netip.MustParseAddr("203.0.113.7"), &audit.Record{Kind: audit.KindDecision, Route: "billing",
			Decision: audit.Deny, Detail: map[string]string{"key": "k1", "caller": "service/ci"}})
	}
	ended, end := context.WithCancel(t.Context())
	end()
	if err := r.Run(ended); err != nil {
		t.Fatal(err)
	}

	count := readUntilProved(t, s, nil, s.RunName(), 62)[s.RunName()].records[61]
	if count.Refusals.Count != 40 || count.Decision != audit.Deny || count.Route != "billing" ||
		count.Detail["key"] != "k1" || count.Detail["caller"] != "service/ci" {
		t.Errorf("count record = %+v, want 40 denials for route billing, key k1 and caller service/ci", count)
	}
}

func TestRefusalRecordsAreBoundedForManySources(t *testing.T) {
	t.Parallel()
	s, _ := startSpool(t, config(t.TempDir()))
	r := spool.NewRefusals(s, slog.New(slog.DiscardHandler))

	for i := range 50_000 {
		r.Count(netip.AddrFrom4([4]byte{10, byte(i >> 16), byte(i >> 8), byte(i)}), "billing", "no session")
	}

	ended, end := context.WithCancel(t.Context())
	end()
	_ = r.Run(ended)

	records := readUntilProved(t, s, nil, s.RunName(), 1026)[s.RunName()].records[1:]
	var total uint64
	for _, rec := range records {
		total += rec.Refusals.Count
	}
	if len(records) != 1025 || total != 50_000 {
		t.Errorf("got %d records that count %d refusals, want 1025 and 50000", len(records), total)
	}
}

// flushed stops r, and returns the spool's records after the first. There must be n of them.
func flushed(t *testing.T, s *spool.Spool, r *spool.Refusals, n uint64) []audit.Record {
	t.Helper()
	stopped, stop := context.WithCancel(t.Context())
	stop()
	if err := r.Run(stopped); err != nil {
		t.Fatal(err)
	}
	return readUntilProved(t, s, nil, s.RunName(), n+1)[s.RunName()].records[1:]
}

func TestRefusalFloodCountsRevokedSessionsAndSignInsSeparately(t *testing.T) {
	t.Parallel()
	s, _ := startSpool(t, config(t.TempDir()))
	r := spool.NewRefusals(s, slog.New(slog.DiscardHandler))
	thief := netip.MustParseAddr("203.0.113.7")
	const counters = 1024

	for i := range counters {
		r.Count(netip.AddrFrom4([4]byte{10, 0, byte(i >> 8), byte(i)}), "billing", "unauthenticated")
	}
	for range 500 {
		r.Count(thief, "billing", auditfacts.ReasonSignIn)
		r.Record(thief, &audit.Record{Kind: audit.KindDecision, Decision: audit.Deny, Route: "billing",
			Actor: audit.Actor{Email: "ana@example.com", SessionID: "S1"}, Detail: map[string]string{"caller": "okta/1"}})
	}

	var records int
	var refusals, signIns uint64
	for _, rec := range flushed(t, s, r, counters+12) {
		switch facts := auditfacts.Of(&rec); {
		case facts.Subject == "okta/1" && facts.Email == "ana@example.com" && facts.Session == "S1":
			records, refusals = records+1, refusals+facts.Refusals
		case facts.Decision != audit.Deny:
			signIns += rec.Refusals.Count
		}
	}
	if records != 11 || refusals != 500 || signIns != 500 {
		t.Errorf("%d records name ana for %d refusals, and %d sign-ins are counted; want 11, 500 and 500",
			records, refusals, signIns)
	}
}

func TestRefusalsOfSignedInUserKeepTheUserDuringAFlood(t *testing.T) {
	t.Parallel()
	s, _ := startSpool(t, config(t.TempDir()))
	r := spool.NewRefusals(s, slog.New(slog.DiscardHandler))

	for _, actor := range []audit.Actor{{}, {Subject: "okta/ana", Email: "ana@example.com", SessionID: "s1"}} {
		for range 100 {
			r.Record(netip.MustParseAddr("203.0.113.7"),
				&audit.Record{Kind: audit.KindDecision, Decision: audit.Deny, Actor: actor, Status: 400})
		}
	}

	ended, end := context.WithCancel(t.Context())
	end()
	if err := r.Run(ended); err != nil {
		t.Fatal(err)
	}

	var records, refusals uint64
	for _, rec := range readUntilProved(t, s, nil, s.RunName(), 123)[s.RunName()].records {
		if facts := auditfacts.Of(&rec); facts.Subject == "okta/ana" && facts.Email == "ana@example.com" {
			records++
			refusals += facts.Refusals
		}
	}
	if records != 61 || refusals != 100 {
		t.Errorf("ana has %d records of %d refusals, want 61 records of 100", records, refusals)
	}
}
