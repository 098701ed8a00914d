package spool

import (
	"testing"

	"github.com/iapmesh/iapmesh/audit"
)

// Otherwise a viewer could fill the reserve, and the leader would refuse changes.
func TestSearchAuditRecordsDoNotUseReservedSpoolSpace(t *testing.T) {
	t.Parallel()
	s := &Spool{cfg: Config{Reserve: 800}}

	for action, want := range map[string]int64{
		"apply": 100, audit.ActionSearch: 800, audit.ActionExport: 800, audit.ActionSummarize: 800,
	} {
		r := &audit.Record{Kind: audit.KindAdmin, Detail: map[string]string{"action": action}}
		if got := s.keepFree(r); got != want {
			t.Errorf("keepFree for action %s = %d bytes, want %d", action, got, want)
		}
	}
}
