package auditread_test

import (
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/audit/auditread"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

func TestFilterWarningsFlagQueriesThatMayMissRecords(t *testing.T) {
	t.Parallel()
	for req, want := range map[*iapmeshv1.QueryRequest]string{
		{Text: "/admin"}:                  "",
		{Errors: true, Route: "wiki"}:     "",
		{Errors: true, User: "dev/ana"}:   "",
		{Errors: true, Decision: "allow"}: "Some errors may be missing",
	} {
		got := strings.Join(auditread.FilterWarnings(req), " ")
		if !strings.HasPrefix(got, want) || want == "" && got != "" {
			t.Errorf("FilterWarnings(%v) = %q, want the prefix %q (empty means no warning)", req, got, want)
		}
	}
}
