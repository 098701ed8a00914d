// Package auditread reads the audit log from a mesh's aggregators, for the CLI and the console. It merges
// their records, sums their counts and writes CSV. Its subpackages read session recordings.
//
// Aggregators have copies of each other's records, so a record can arrive more than once. The caller decides
// how to handle an aggregator that does not respond.
package auditread

import (
	"bytes"
	"cmp"
	"context"
	"crypto/sha256"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/auditfacts"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/rpc"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// MaxKeys is the maximum number of keys that an aggregator summarizes in one request.
const MaxKeys = 1024

// AskAll calls ask for all aggregators concurrently. The results and errors are in the order of aggregators.
func AskAll[A, R any](aggregators []A, ask func(A) (R, error)) ([]R, []error) {
	answers, errs := make([]R, len(aggregators)), make([]error, len(aggregators))
	var group sync.WaitGroup
	for i, a := range aggregators {
		group.Go(func() { answers[i], errs[i] = ask(a) })
	}
	group.Wait()
	return answers, errs
}

// Each is a callback that receives one record. Returning an error stops the query.
type Each = func(*iapmeshv1.QueryResponse) error

// Query calls visit for every matching record from one aggregator. It returns any error from gRPC or from
// visit, and a Conflict error if the aggregator ignored a filter. If the aggregator knows only some meanings
// of the text, Query adds that gap to its coverage.
func Query(
	ctx context.Context, client iapmeshv1.AuditServiceClient, req *iapmeshv1.QueryRequest, visit Each,
	opts ...grpc.CallOption,
) error {
	stream, err := client.Query(ctx, req, opts...)
	if err != nil {
		return err
	}

	return rpc.Receive(stream, func(resp *iapmeshv1.QueryResponse) error {
		switch {
		case resp.FilterVersion >= actionFilterVersion:
		case req.Action != "":
			return fault.New(fault.Conflict, "it runs an older release, which cannot filter by action: upgrade "+
				"it, or search by kind instead")
		case resp.Coverage != nil && mayNameRouteOrHost(req):
			resp.Coverage.Gaps = append(resp.Coverage.Gaps, &iapmeshv1.CoverageGap{Code: "text_without_routes",
				Message: "an aggregator runs an older release, which does not find a route, host or URL by text: " +
					"upgrade it, or filter by route instead"})
		}
		return visit(resp)
	})
}

// actionFilterVersion is the lowest QueryResponse.filter_version that supports QueryRequest.action and
// routes, hosts and URLs in QueryRequest.text, and whose summaries count every refusal.
const actionFilterVersion = 3

// mayNameRouteOrHost reports whether a query's text may be a route, a host or a URL. An email address, an
// account, a device, a source address, a path and a hexadecimal ID are not.
func mayNameRouteOrHost(req *iapmeshv1.QueryRequest) bool {
	text := strings.TrimSpace(req.Text)
	name, _, hasPath := strings.Cut(text, "/")
	switch {
	case name == "", strings.Contains(name, "@"), auditfacts.ParseSource(text).IsValid():
		return false
	case hasPath, req.Kind == string(auditfacts.KindEvent): // the text of an event is never read as a route
		return strings.ContainsAny(name, ".:")
	}
	return len(name) < audit.ShortID || strings.Trim(name, "0123456789abcdef") != ""
}

// QueryCall returns an rpc.Func that runs Query on a connection.
func QueryCall(req *iapmeshv1.QueryRequest, visit Each) rpc.Func {
	return func(ctx context.Context, conn grpc.ClientConnInterface, opts ...grpc.CallOption) error {
		return Query(ctx, iapmeshv1.NewAuditServiceClient(conn), req, visit, opts...)
	}
}

// Merge sorts the records from several aggregators in place by time and ID, and removes duplicates.
func Merge[R any](records []R, at func(R) time.Time, id func(R) string) []R {
	slices.SortFunc(records, func(a, b R) int { return cmp.Or(at(a).Compare(at(b)), cmp.Compare(id(a), id(b))) })
	return slices.CompactFunc(records, func(a, b R) bool { return id(a) == id(b) })
}

// Identity returns the key by which to deduplicate a record, which is usually its ID. The exception is a
// commit's record: if a leader stops after writing it but before notifying the other control nodes, the next
// leader writes it again. Those two records differ only in their writer and their "of" detail, so the key is
// a hash of the rest.
func Identity(id string, record []byte) string {
	if !bytes.Contains(record, []byte(`"detail":`)) {
		return id
	}
	r, err := audit.Decode(record)
	if err != nil {
		return id
	}
	return IdentityOf(id, r)
}

// IdentityOf is like Identity for a decoded record.
func IdentityOf(id string, r audit.Record) string {
	if by, _ := audit.WhoWrites(r.Kind); by != audit.ControlNodes || r.Detail["revision"] == "" {
		return id
	}
	r = r.With("of", "")
	r.Node, r.Region = "", ""
	r.Revision = audit.Revision{} // older leaders write the revision only as a detail
	return fmt.Sprintf("%x", sha256.Sum256(r.AppendJSON(nil)))
}

// maxOnce limits how many records Once remembers. It is far more than the number of records by which one
// aggregator lags behind another.
const maxOnce = 100_000

// Once wraps visit so that it skips duplicate records. The result is not safe for concurrent use.
func Once(visit Each) Each {
	seen, before := map[string]bool{}, map[string]bool{}
	return func(r *iapmeshv1.QueryResponse) error {
		id := Identity(r.Id, r.Record)
		if seen[id] || before[id] {
			return nil
		}
		if len(seen) >= maxOnce/2 {
			seen, before = map[string]bool{}, seen
		}
		seen[id] = true
		return visit(r)
	}
}
