package gate

import (
	"testing"

	"github.com/iapmesh/iapmesh/internal/diag"
)

// If the cause were recorded as spelling, explain would re-evaluate the denial with the current groups and
// suspect a forged record.
func TestStaleGroupsDenialIsRecordedWithNoSessionCause(t *testing.T) {
	t.Parallel()
	v := verdict{err: ErrStaleGroups}
	v.Spelling = true

	if got := v.cause(); got != diag.CauseNoSession {
		t.Errorf("cause = %q, want %q", got, diag.CauseNoSession)
	}
}
