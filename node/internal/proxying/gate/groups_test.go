package gate

import (
	"testing"

	"github.com/iapmesh/iapmesh/internal/diag"
)

// explain re-evaluates a denial for spelling with current groups, and would suspect a forged record.
func TestStaleGroupsAreNotRecordedAsSpelling(t *testing.T) {
	t.Parallel()
	v := verdict{err: ErrStaleGroups}
	v.Spelling = true

	if got := v.cause(); got != diag.CauseNoSession {
		t.Errorf("cause = %q, want %q", got, diag.CauseNoSession)
	}
}
