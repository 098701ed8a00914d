package control_test

import (
	"slices"
	"strings"
	"testing"

	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
)

func TestStatusWarnsWhenAuditRecordsHaveOneCopy(t *testing.T) {
	t.Parallel()
	w := start(t)
	roles := []iapmeshv1.Role{iapmeshv1.Role_ROLE_AGGREGATOR}
	key := w.issue(func(r *iapmeshv1.IssueKeyRequest) { r.Grants = roles })
	join := func(name string) string { return w.joined(key, name, "eu-west", roles...).id() }
	reports := func(node string, uncopied ...*iapmeshv1.UncopiedAggregator) {
		w.Reports.Set(node, &iapmeshv1.NodeReport{Roles: roles, UncopiedAggregators: uncopied})
	}
	wantWarnings := func(when string, want ...string) {
		t.Helper()
		status, err := w.Status(t.Context())
		must.Do(t, err)
		var got []string
		for _, a := range status.Warnings {
			if a.Kind == iapmeshv1.WarningKind_WARNING_KIND_AUDIT_COPIES {
				got = append(got, a.Text)
			}
		}
		if !slices.EqualFunc(got, want, strings.HasPrefix) || len(strings.Join(got, "")) > 500 {
			t.Errorf("%s: replication warnings = %q, want the prefixes %q and at most 500 bytes", when, got, want)
		}
	}

	const oneCopy = "audit records on a are not replicated: aggregator b "
	a := join("a")
	reports(a)
	wantWarnings("a single aggregator")

	b := join("b")
	wantWarnings("b is down, but not for long")
	reports(a, &iapmeshv1.UncopiedAggregator{NodeId: b, Error: "connection refused"})
	wantWarnings("b is down for long", oneCopy+"is down")

	reports(a)
	reports(b, &iapmeshv1.UncopiedAggregator{NodeId: a})
	wantWarnings("b is behind", oneCopy+"is still copying them")
	reports(b, &iapmeshv1.UncopiedAggregator{NodeId: a, Error: "no space left" + strings.Repeat("!", 1000)})
	wantWarnings("b cannot write", oneCopy+"cannot copy them: no space left")
	reports(join("c"))
	wantWarnings("a third one has the second copy")
}
