package backup_test

import (
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/node/control/restore/backup"
)

func TestAuditRecordsAreReplayedInRevisionOrderDespiteClockSkew(t *testing.T) {
	t.Parallel()
	record := func(node string, second int64, revision, action, state string) audit.Record {
		return audit.Record{Node: node, Time: time.Unix(second, 0),
			Detail: map[string]string{"action": action, "key": "k", "revision": revision, "state": state}}
	}

	for name, tc := range map[string]struct {
		records []audit.Record
		denials int
	}{
		"resumed by a fast clock, then suspended": {[]audit.Record{
			record("a", 30, "1.5", "key.resume", "active"), record("b", 1, "1.6", "key.suspend", "suspended")}, 1},
		"suspended by a fast clock, then resumed": {[]audit.Record{
			record("a", 30, "1.5", "key.suspend", "suspended"), record("b", 1, "1.6", "key.resume", "active")}, 0},
		"a node uses revisions again": {[]audit.Record{
			record("a", 1, "1.9", "key.resume", "active"), record("a", 2, "1.6", "key.suspend", "suspended")}, 1},
		"resuming does not undo a rotation": {[]audit.Record{record("a", 1, "1.5", "key.rotate", "active"),
			record("a", 2, "1.6", "key.suspend", "suspended"), record("a", 3, "1.7", "key.resume", "retiring")}, 1},
	} {
		if got := backup.FromRecords(tc.records, backup.Writers{"a": true, "b": true}); len(got) != tc.denials {
			t.Errorf("%s: denials = %+v, want %d", name, got, tc.denials)
		}
	}
}

func TestRecordsAfterSnapshotAreSelectedByRevisionDespiteClockSkew(t *testing.T) {
	t.Parallel()
	now := time.Now()
	for name, tc := range map[string]struct {
		snapshot, record time.Duration // timestamps, relative to now
		revision         string
		want             bool
	}{
		"a later commit by a slow clock":      {0, -time.Hour, "1.41", true},
		"a snapshot by a fast clock":          {1000 * time.Hour, -time.Minute, "1.41", true},
		"a commit that the snapshot has":      {0, -time.Hour, "1.40", false},
		"no revision, and after the snapshot": {0, time.Minute, "", true},
		"no revision, and before it":          {0, -time.Hour, "", false},
	} {
		log := backup.AuditLog{Since: now.Add(tc.snapshot), Revision: revision.Revision{Epoch: 1, Index: 40}}
		record := audit.Record{Time: now.Add(tc.record), Detail: map[string]string{"revision": tc.revision}}
		if got := log.Selects(record); got != tc.want {
			t.Errorf("%s: Selects = %t, want %v", name, got, tc.want)
		}
	}
}
