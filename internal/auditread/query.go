// Package auditread reads the audit log from the aggregators of a mesh, for the CLI and the console. It
// merges their records, adds up their counts and writes CSV. The packages below it read session recordings.
//
// Aggregators have copies of each other's records, so a record can arrive more than once. The caller decides
// what it means if an aggregator does not answer.
package auditread

import (
	"bytes"
	"cmp"
	"context"
	"crypto/sha256"
	"fmt"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/rpc"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// MaxKeys is for how many keys an aggregator counts at once.
const MaxKeys = 1024

// AskAll asks all aggregators at once. Answers and errors have the order of the aggregators.
func AskAll[A, R any](aggregators []A, ask func(A) (R, error)) ([]R, []error) {
	answers, errs := make([]R, len(aggregators)), make([]error, len(aggregators))
	var group sync.WaitGroup
	for i, a := range aggregators {
		group.Go(func() { answers[i], errs[i] = ask(a) })
	}
	group.Wait()
	return answers, errs
}

// Each takes one record. An error ends the query.
type Each = func(*iapmeshv1.QueryResponse) error

// Query calls each for every record from one aggregator. Its errors are those of gRPC and of each, or
// Conflict if the aggregator is too old for a filter.
func Query(
	ctx context.Context, client iapmeshv1.AuditServiceClient, req *iapmeshv1.QueryRequest, each Each,
	opts ...grpc.CallOption,
) error {
	stream, err := client.Query(ctx, req, opts...)
	if err != nil {
		return err
	}

	return rpc.Receive(stream, func(resp *iapmeshv1.QueryResponse) error {
		if err := checkFilters(req, resp); err != nil {
			return err
		}
		return each(resp)
	})
}

// QueryCall is Query as a call on a connection.
func QueryCall(req *iapmeshv1.QueryRequest, each Each) rpc.Func {
	return func(ctx context.Context, conn grpc.ClientConnInterface, opts ...grpc.CallOption) error {
		return Query(ctx, iapmeshv1.NewAuditServiceClient(conn), req, each, opts...)
	}
}

// Merge sorts the records of several aggregators in place, by time and id, and keeps one of each.
func Merge[R any](records []R, at func(R) time.Time, id func(R) string) []R {
	slices.SortFunc(records, func(a, b R) int { return cmp.Or(at(a).Compare(at(b)), cmp.Compare(id(a), id(b))) })
	return slices.CompactFunc(records, func(a, b R) bool { return id(a) == id(b) })
}

// Identity is what two copies of a record have in common: usually its id. But a leader may end after it has
// written the record of a commit, and before it has told the others. Then the next one writes it again, and
// the copies are equal in all but their writer and the detail "of".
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

// IdentityOf is Identity for a record that was decoded.
func IdentityOf(id string, r audit.Record) string {
	if by, _ := audit.WhoWrites(r.Kind); by != audit.ControlNodes || r.Detail["revision"] == "" {
		return id
	}
	r = r.With("of", "")
	r.Node, r.Region = "", ""
	r.Revision = audit.Revision{} // a leader of an older release writes only the detail
	return fmt.Sprintf("%x", sha256.Sum256(r.AppendJSON(nil)))
}

// maxOnce bounds how many records Once remembers: far more than aggregators are apart.
const maxOnce = 100_000

// Once leaves out a record that came before. The result is not safe for concurrent use.
func Once(each Each) Each {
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
		return each(r)
	}
}
