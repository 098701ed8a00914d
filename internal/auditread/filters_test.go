package auditread_test

import (
	"context"
	"io"
	"strings"
	"testing"

	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/internal/auditread"
	"github.com/iapmesh/iapmesh/internal/feature"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// oldAggregator is an aggregator of an older release. It answers any query with one record that has no
// filter version.
type oldAggregator struct {
	iapmeshv1.AuditServiceClient
	grpc.ClientStream
	sent bool
}

func (a *oldAggregator) Query(
	context.Context, *iapmeshv1.QueryRequest, ...grpc.CallOption,
) (grpc.ServerStreamingClient[iapmeshv1.QueryResponse], error) {
	return a, nil
}

func (a *oldAggregator) Recv() (*iapmeshv1.QueryResponse, error) {
	if a.sent {
		return nil, io.EOF
	}
	a.sent = true
	return &iapmeshv1.QueryResponse{}, nil
}

func TestQueryFailsIfAggregatorIgnoresFilter(t *testing.T) {
	t.Parallel()
	for req, supported := range map[*iapmeshv1.QueryRequest]bool{
		{Route: "wiki"}: true, {Device: "laptops/a"}: false, {Region: "eu"}: false,
		{Errors: true}: false, {RateLimited: true}: false,
	} {
		delivered := false
		err := auditread.Query(t.Context(), &oldAggregator{}, req, func(*iapmeshv1.QueryResponse) error {
			delivered = true
			return nil
		})

		if delivered != supported || (err == nil) != supported {
			t.Errorf("Query(%v): record delivered = %t, error = %v; want a record and no error only if the filter is supported (supported = %v)",
				req, delivered, err, supported)
		}
	}
}

func TestFilterWarningsFlagQueriesThatMayMissRecords(t *testing.T) {
	t.Parallel()
	features := map[string][]string{"new": feature.All().Names(), "old": feature.All().Of("0.4")}
	for req, want := range map[*iapmeshv1.QueryRequest]string{
		{Text: "laptops/a"}:               "Aggregator old runs",
		{Text: "/admin"}:                  "",
		{Errors: true, Route: "wiki"}:     "",
		{Errors: true, User: "dev/ana"}:   "",
		{Errors: true, Decision: "allow"}: "Some errors may be missing",
	} {
		got := strings.Join(auditread.FilterWarnings(req, features), " ")
		if !strings.HasPrefix(got, want) || want == "" && got != "" {
			t.Errorf("FilterWarnings(%v) = %q, want the prefix %q (empty means no warning)", req, got, want)
		}
	}
}
