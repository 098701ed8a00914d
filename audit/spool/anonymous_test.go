package spool_test

import (
	"context"
	"log/slog"
	"net/netip"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/spool"
	"github.com/iapmesh/iapmesh/internal/fault"
)

func smallConfig(t *testing.T) spool.Config {
	cfg, now := config(t.TempDir()), time.Now()
	cfg.MaxBytes, cfg.Now = 2*segmentBytes, func() time.Time { return now }
	return cfg
}

func useAnonymousShare(t *testing.T, s *spool.Spool) {
	t.Helper()
	for i := 0; s.AdmitsAnonymous() == nil; i++ {
		if _, err := s.Append(decision(i)); err != nil {
			t.Fatal(err)
		}
	}
	<-s.Hasten()
}

func TestAnonymousQuotaStaysUsedAfterRestartUntilAcknowledged(t *testing.T) {
	t.Parallel()
	cfg := smallConfig(t)
	s, stop := startSpool(t, cfg)
	useAnonymousShare(t, s)
	if s.Fullness() > 0.25 || s.Healthy() != nil {
		t.Errorf("fullness = %v, health = %v; want at most 0.25 and no error", s.Fullness(), s.Healthy())
	}
	name, size := s.RunName(), s.Depth()
	stop()

	s, _ = startSpool(t, cfg)
	if err := s.AdmitsAnonymous(); !fault.Is(err, fault.Exhausted) {
		t.Fatalf("AdmitsAnonymous after a restart: got error %v, want Exhausted", err)
	}

	shipped := readUntilProved(t, s, nil, name, size)[name]
	run, _ := audit.ParseRun(name)
	if err := s.Acknowledge(run, shipped.proved, shipped.root, nil); err != nil {
		t.Fatal(err)
	}
	if err := s.AdmitsAnonymous(); err != nil {
		t.Errorf("AdmitsAnonymous after the acknowledgement: got error %v, want none", err)
	}
}

func TestAnonymousQuotaCountsPathInOutcomeRecord(t *testing.T) {
	t.Parallel()
	cfg := smallConfig(t)
	s, _ := startSpool(t, cfg)

	// Each admitted request also writes an outcome, which repeats the path.
	record := &audit.Record{Kind: audit.KindDecision, Decision: audit.Allow, Path: strings.Repeat("/x", 2000)}
	var written int64
	for s.AdmitsAnonymous() == nil {
		if _, err := s.Append(record); err != nil {
			t.Fatal(err)
		}
		written += 2 * int64(len(record.Path))
	}

	if share := cfg.MaxBytes / 4; written > share+2*int64(len(record.Path)) {
		t.Errorf("the admitted requests write %d bytes of records, want at most the share of %d plus one request",
			written, share)
	}
}

func TestAuthenticatedRequestsDoNotUseAnonymousQuota(t *testing.T) {
	t.Parallel()
	cfg := smallConfig(t)
	s, stop := startSpool(t, cfg)
	_ = fill(t, s, denial)
	before := s.AdmitsAnonymous()
	stop()

	s, _ = startSpool(t, cfg)
	if after := s.AdmitsAnonymous(); before != nil || after != nil {
		t.Errorf("AdmitsAnonymous = %v before and %v after a restart, want no error in both cases", before, after)
	}
}

func TestRefusalsAndGapsOverAnonymousQuotaAreRecordedAsCounts(t *testing.T) {
	t.Parallel()
	cfg := smallConfig(t)
	s, stop := startSpool(t, cfg)
	useAnonymousShare(t, s)
	name, size := s.RunName(), s.Depth()

	refusals := spool.NewRefusals(s, slog.New(slog.DiscardHandler))
	for i := range 5 {
		refusals.Record(netip.AddrFrom4([4]byte{192, 0, 2, byte(i)}), decision(i))
		s.Gap("open", "anonymous")
		<-s.Hasten()
	}
	ended, end := context.WithCancel(t.Context())
	end()
	_ = refusals.Run(ended)
	stop()

	s, _ = startSpool(t, cfg)
	got := readUntilProved(t, s, nil, name, size+2)[name].records[size:]
	if len(got) != 2 || got[0].Refusals == nil || got[0].Refusals.Count != 5 || got[1].Gap.Count != 5 {
		t.Errorf("records beyond the share = %+v, want one refusal count and one gap, of 5 each", got)
	}
}
