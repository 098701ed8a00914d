package collect

import (
	"context"

	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/auditlog/ship"
	"github.com/iapmesh/iapmesh/internal/auditlog/verify"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// These are aliases for released types that are defined and documented in packages ship and verify.
type (
	Shipper           = ship.Shipper
	ShipperConfig     = ship.Config
	FailingAggregator = ship.FailingAggregator
	Acceptance        = verify.Acceptance
	Answer            = verify.Answer
	AskedAggregator   = verify.AskedAggregator
	Bookmarks         = verify.Bookmarks
	Both              = verify.Both
	Check             = verify.Check
	EndReason         = verify.EndReason
	MissingEnd        = verify.MissingEnd
	NodeMarks         = verify.NodeMarks
	OpenEnd           = verify.OpenEnd
	Progress          = verify.Progress
	Proof             = verify.Proof
	Reader            = verify.Reader
	SearchCheck       = verify.SearchCheck
	Source            = verify.Source
)

// The values of EndReason.
const (
	EndWaiting      = verify.EndWaiting
	EndSilent       = verify.EndSilent
	EndGone         = verify.EndGone
	EndOlderRelease = verify.EndOlderRelease
)

// NewShipper returns a Shipper, which sends a node's spool to an aggregator.
func NewShipper(cfg ShipperConfig) *Shipper { return ship.New(cfg) }

// Prove verifies the log of one node, or of all nodes if only is empty. It does not trust the aggregators.
func Prove(ctx context.Context, nodes []*iapmeshv1.Node, aggregators []Source, only string) *Proof {
	return (&Check{Nodes: nodes, Aggregators: aggregators, Only: only}).Prove(ctx)
}

// VerifyTogether verifies the responses of several aggregators as one log. See [verify.Together].
func VerifyTogether(answers []Answer, v *audit.Verifier) (report audit.Report, errs []error) {
	return verify.Together(answers, v)
}

// ReadFetch passes all frames of a Fetch stream to r.
func ReadFetch(recv func() (*iapmeshv1.FetchResponse, error), r Reader) error {
	return verify.ReadFetch(recv, r)
}

// ReadBookmarks loads the progress of earlier verifications. See [verify.ReadBookmarks].
func ReadBookmarks(path, mesh string) (*Bookmarks, error) { return verify.ReadBookmarks(path, mesh) }

// AcceptedLosses fetches all accepted losses from the leader.
func AcceptedLosses(
	ctx context.Context, leader iapmeshv1.AuditLossServiceClient, opts ...grpc.CallOption,
) (all []*iapmeshv1.AcceptedLoss, err error) {
	return verify.AcceptedLosses(ctx, leader, opts...)
}

// EndsText returns one sentence about the nodes whose logs may continue after the last verified record.
func EndsText(ends []OpenEnd) string { return verify.EndsText(ends) }
