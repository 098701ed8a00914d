package collect_test

import (
	"bytes"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/feature"
	"github.com/iapmesh/iapmesh/keyring"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

func TestTruncatedLogIsReportedWithTimeSpanOfMissingRecords(t *testing.T) {
	t.Parallel()
	a, _, _ := threeRuns(t)
	end := reportedEnd(5, 50, 20)
	end.At = timestamppb.New(time.Date(2100, 1, 1, 0, 0, 0, 0, time.UTC))
	check := checkWithLogEnd(a.part(0, 20), nodeLeft, end)

	p := check.Prove(t.Context())
	if p.OK || len(p.MissingEnds) != 1 || !strings.Contains(p.Err.Error(), "only the end") {
		t.Fatalf("missing ends = %v, error %v; want a failure that reports only one missing end", p.MissingEnds, p.Err)
	}
	if got := p.MissingEnds[0]; got.Records != 30 || !got.Since.Equal(p.Runs[0].At) || !got.Until.Equal(end.At.AsTime()) {
		t.Errorf("missing end = %+v, want 30 records between the last checkpoint and the node's last report", got)
	}

	check.Accepted = acceptLosses(p)
	if p = check.Prove(t.Context()); !p.Complete || len(p.MissingEnds) > 0 {
		t.Errorf("after acceptance: missing ends = %v, error %v; want a complete proof with none", p.MissingEnds, p.Err)
	}
}

func TestTamperingIsNotReportedAsTruncatedLog(t *testing.T) {
	t.Parallel()
	a, b, _ := threeRuns(t)
	altered := slices.Clone(a.part(0, 20))
	altered[3].Body = append(bytes.Clone(altered[3].Body), ' ')

	for name, tc := range map[string]struct {
		seen, held runFrames
		run        audit.Run
	}{
		"an altered record":              {nil, altered, 5},
		"acknowledged records are gone":  {nil, a.part(0, 10), 5},
		"a gap before stored records":    {nil, slices.Concat(a.part(0, 20), a.part(30, 40)), 5},
		"a checkpoint covers them":       {nil, a.withoutAll(audit.RecordFrame, 20), 5},
		"an earlier check has seen them": {a.part(0, 40), a.part(0, 20), 5},
		"an earlier run is gone":         {nil, b.part(0, 20), 6},
	} {
		file := filepath.Join(t.TempDir(), "verified.json")
		if tc.seen != nil {
			proveWithBookmarks(t, checkWithLogEnd(tc.seen, nodeActive, recentlyReported(reportedEnd(5, 40, 40))), file)
		}

		p := proveWithBookmarks(t, checkWithLogEnd(tc.held, nodeLeft, reportedEnd(tc.run, 50, 20)), file)
		if p.OK || len(p.MissingEnds) > 0 || strings.Contains(p.Err.Error(), "only the end") {
			t.Errorf("%s: missing ends = %v, error %v; want a failure that is not reported as a missing end",
				name, p.MissingEnds, p.Err)
		}
	}
}

func TestScrubWarnsOfTruncatedLogUntilLossIsAccepted(t *testing.T) {
	t.Parallel()
	for name, tc := range map[string]struct {
		reason       string
		size, stored uint64
		want         string
	}{
		"never sent":                   {keyring.ReasonLeaveAfter, 50, 30, "of px is missing (at least 10 records"},
		"stored after the last report": {keyring.ReasonLeaveAfter, 40, 30, ""},
		"stored and then removed":      {keyring.ReasonLeaveAfter, 50, 45, "has lost at least 10 records"},
		"killed and deleted":           {"removed", 40, 40, "of px may be missing"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			a, w := newScrubFixture(t, "agg", nil), numberedRun(40)
			w.send(t, a.Aggregator, 0, 40)
			a.unfinished = []*iapmeshv1.Node{{Id: "n1", Name: "px", State: nodeLeft, Reason: tc.reason,
				Roles: []iapmeshv1.Role{iapmeshv1.Role_ROLE_PROXY}, Features: []string{feature.AuditLogEnd},
				AuditLogEnd: reportedEnd(w.run, tc.size, tc.stored)}}
			a.tick(ticksPerTwoLossChecks)
			a.requireWarning(tc.want)

			a.accepted = []*iapmeshv1.AcceptedLoss{{Id: "a1",
				Ranges: []*iapmeshv1.LostRange{{Node: "n1", Run: w.run.String(), From: 40, ToRun: audit.EndOfLog}}}}
			a.tick(1)
			a.requireWarning("")
		})
	}
}
