package adminrefusals_test

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/netip"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/signin/adminrefusals"
)

// fixture is a running Recorder with its audit log.
type fixture struct {
	*adminrefusals.Recorder

	mu      sync.Mutex
	full    bool
	records []audit.Record
}

func start(t *testing.T, isControl bool) (f *fixture, stop func()) {
	f = new(fixture)
	f.Recorder = adminrefusals.New(adminrefusals.Config{Append: f.append, IsControl: isControl,
		Logger: slog.New(slog.DiscardHandler), Now: time.Now})

	ctx, cancel := context.WithCancel(t.Context())
	go f.Run(ctx)
	return f, func() {
		cancel()
		synctest.Wait()
	}
}

func (f *fixture) append(r *audit.Record) error {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.full {
		return errors.New("the spool is full")
	}
	f.records = append(f.records, *r)
	return nil
}

func (f *fixture) setFull(full bool) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.full = full
}

// refuse records n refused calls, each from a different session and address.
func (f *fixture) refuse(subject string, n int) {
	for i := range n {
		by := audit.Actor{Subject: subject, SessionID: fmt.Sprint(i)}
		f.Record(netip.AddrFrom4([4]byte{10, 0, byte(i >> 8), byte(i)}),
			adminrefusals.Denied(by, "KeyService/IssueKey", errors.New("no"), time.Now()))
	}
}

// wantRefusals checks how many refusals of a subject have their own audit record, and how many are only
// counted.
func (f *fixture) wantRefusals(t *testing.T, subject string, recorded, counted uint64) {
	t.Helper()
	f.mu.Lock()
	defer f.mu.Unlock()

	var gotRecorded, gotCounted uint64
	for _, r := range f.records {
		switch {
		case r.Actor.Subject != subject || r.Decision != audit.Deny:
		case r.Kind == audit.KindRefusals:
			gotCounted += r.Refusals.Count
		default:
			gotRecorded++
		}
	}
	if gotRecorded != recorded || gotCounted != counted {
		t.Errorf("%s: %d recorded and %d counted, want %d and %d", subject, gotRecorded, gotCounted, recorded,
			counted)
	}
}

func TestRefusalFloodIsSummarizedWithoutDroppingOtherCallersRecords(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f, stop := start(t, true)
		f.refuse("admin/noisy", 5000)
		f.refuse("admin/quiet", 2)

		time.Sleep(61 * time.Second)
		f.wantRefusals(t, "admin/noisy", 60, 4940)
		f.wantRefusals(t, "admin/quiet", 2, 0)
		if len(f.records) > 100 {
			t.Errorf("one caller with many addresses caused %d audit records, want at most 100", len(f.records))
		}

		// The limit starts again, and the last counts are written at shutdown.
		f.refuse("admin/noisy", 61)
		stop()
		f.wantRefusals(t, "admin/noisy", 120, 4941)
	})
}

func TestFloodOfOneRPCDoesNotHideCallersOtherRPCs(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f, stop := start(t, true)
		f.refuse("admin/noisy", 100)
		for range 2 {
			f.Record(netip.Addr{}, adminrefusals.Denied(audit.Actor{Subject: "admin/noisy"},
				"AdminService/IssueAdmin", errors.New("no"), time.Now()))
		}

		stop()
		f.wantRefusals(t, "admin/noisy", 61, 41)
	})
}

func TestRetriesWithRevokedProfileAreRecordedOnceAndThenCounted(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f, stop := start(t, true)
		admin := &keyring.Admin{ID: "a1", Name: "gone", RevokedAt: time.Now()}
		for range 40 {
			f.ProfileRefused(admin, &net.TCPAddr{IP: net.IPv4(10, 0, 0, 1), Port: 1}, errors.New("revoked"))
		}

		stop()
		f.wantRefusals(t, "admin/gone", 1, 39)
	})
}

func TestRefusalIsRecordedDespiteFloodFromManyOtherCallers(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f, stop := start(t, true)
		for i := range 60 {
			f.refuse(fmt.Sprint("idp/stranger-", i), 60)
		}
		f.refuse("admin/quiet", 3)

		stop()
		f.wantRefusals(t, "admin/quiet", 1, 2)
	})
}

func TestRefusalsAreCountedWhileTheSpoolIsFull(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f, stop := start(t, true)
		f.setFull(true)
		f.refuse("admin/ana", 3)
		time.Sleep(61 * time.Second)
		f.refuse("admin/ana", 4)

		f.setFull(false)
		stop()
		f.wantRefusals(t, "admin/ana", 0, 7)
	})
}

func TestNonControlNodeWritesOnlyRefusalCounts(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		f, stop := start(t, false)
		f.refuse("admin/ana", 70)

		stop()
		f.wantRefusals(t, "admin/ana", 0, 70)
		for _, r := range f.records {
			if doubt := new(audit.Writer).Implausible(&r); doubt != "" {
				t.Errorf("record %+v would be flagged as forged: %s", r, doubt)
			}
		}
	})
}
