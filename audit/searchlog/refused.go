package searchlog

import (
	"fmt"
	"time"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/diag"
)

// RefusedReading returns the audit record for a non-owner's attempt to read a session recording. The request
// ID is stored only as a detail, because a viewer could otherwise bury that request's own records under
// refusals.
func RefusedReading(by audit.Actor, request string, now time.Time) *audit.Record {
	return &audit.Record{Kind: audit.KindAdmin, Time: now, Actor: by, Decision: audit.Deny,
		Reason: "only owners can read recordings",
		Detail: map[string]string{"action": "recording.denied", "request": fmt.Sprintf("%.64s", request),
			diag.DetailCause: diag.CauseOther}}
}
