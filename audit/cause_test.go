package audit_test

import (
	"testing"

	"github.com/iapmesh/iapmesh/audit"
)

func TestCauseFallsBackToParsingReason(t *testing.T) {
	t.Parallel()
	for want, r := range map[string]audit.Record{
		"":               {Decision: audit.Allow, Status: 401, Reason: "allowed by wiki#0"},
		"stale":          {Decision: audit.Deny, Reason: "default deny", Detail: map[string]string{"cause": "stale"}},
		"policy":         {Decision: audit.Deny, Reason: "forbidden by wiki!0"},
		"revoked":        {Decision: audit.Deny, Status: 401, Reason: "Sign in again: session is revoked"},
		"no_session":     {Decision: audit.Deny, Status: 401, Reason: "Sign in first"},
		"rate_limited":   {Decision: audit.Deny, Reason: "Too many requests: over the route's rate limit of 2/h"},
		"cross_origin":   {Decision: audit.Deny, Reason: `sent by a page of another origin: "over the route's rate limit"`},
		"idle_timeout":   {Kind: audit.KindOutcome, Reason: "ended by the idle timeout after 1 second of inactivity"},
		"ended_by_admin": {Kind: audit.KindOutcome, Reason: "ended by admin/eve: why"},
		"other":          {Kind: audit.KindOutcome, Status: 401, Reason: "unexpected EOF"},
	} {
		if got := r.Cause(); got != want {
			t.Errorf("Cause() for reason %q = %q, want %q", r.Reason, got, want)
		}
	}
}
