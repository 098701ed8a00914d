package auditread

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/action"
	"github.com/iapmesh/iapmesh/audit/auditfacts"
	"github.com/iapmesh/iapmesh/internal/text/names"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// lookupTimeout limits each of the small queries that prepare a search.
const lookupTimeout = 15 * time.Second

// Aggregator is a node that a search will query.
type Aggregator struct {
	Node   *iapmeshv1.Node
	Client iapmeshv1.AuditServiceClient
}

// Planner turns an administrator's search into a query, and determines what the results may be missing. The
// CLI and the console share it, so that they return the same results and warnings.
type Planner struct {
	Aggregators  []Aggregator
	ControlNodes []*iapmeshv1.Node // including those that have left or were revoked
	Regions      []string
	// NeverUpgraded is true if this release created the mesh, so that the log has no older records.
	NeverUpgraded bool
	// Keys lists the keyring. It is called only if the search may name a key.
	Keys func(context.Context) ([]*iapmeshv1.ProvisioningKey, error)
}

// Plan is a search that is ready to run.
type Plan struct {
	// Request is the query to send. It sets ReportCoverage, so some of the responses contain no record.
	Request *iapmeshv1.QueryRequest
	// Unknown has a message for each filter value that appears in no record, suggesting the closest known
	// value.
	Unknown []string
	// Gaps has a message for each reason why the results may be incomplete.
	Gaps []string

	// ended maps the gaps that affect only the past to the time at which they ended.
	ended map[string]time.Time
}

// GapsSince returns the gaps of an answer whose limit cut off the records before oldest. For the zero time,
// it returns all gaps.
func (p *Plan) GapsSince(oldest time.Time) []string {
	return slices.DeleteFunc(slices.Clone(p.Gaps), func(gap string) bool {
		end, ok := p.ended[gap]
		return ok && end.Before(oldest)
	})
}

// Plan prepares a search without changing req, whose ProvisioningKey may be an ID or a name. It returns a
// NotFound error if neither the keyring nor the audit log has that key.
func (p *Planner) Plan(ctx context.Context, req *iapmeshv1.QueryRequest) (*Plan, error) {
	s := &planning{Planner: p, Plan: Plan{Request: proto.CloneOf(req)}, failed: map[string]bool{}}
	s.Request.ReportCoverage = true
	if err := s.resolveKeys(ctx); err != nil {
		return nil, err
	}

	s.checkKind()
	s.checkRegion(ctx)
	s.checkAction(ctx)
	s.checkControlNodes(ctx)
	return &s.Plan, nil
}

// planning is the state of one call of Planner.Plan.
type planning struct {
	*Planner
	Plan
	failed map[string]bool // IDs of the aggregators that did not answer a lookup
}

func (s *planning) addGap(format string, args ...any) {
	s.Gaps = append(s.Gaps, fmt.Sprintf(format, args...))
}

// lookUp queries the aggregators and returns their records, unordered. complete is false if an aggregator
// failed. A failed aggregator is not queried again, so that it delays a search only once.
func (s *planning) lookUp(
	ctx context.Context, req *iapmeshv1.QueryRequest, aggregators []Aggregator,
) (records []audit.Record, complete bool) {
	ctx, cancel := context.WithTimeout(ctx, lookupTimeout)
	defer cancel()

	var mu sync.Mutex
	responding := slices.DeleteFunc(slices.Clone(aggregators),
		func(a Aggregator) bool { return s.failed[a.Node.Id] })
	_, errs := AskAll(responding, func(a Aggregator) (struct{}, error) {
		return struct{}{}, Query(ctx, a.Client, req, func(resp *iapmeshv1.QueryResponse) error {
			record, err := audit.Decode(resp.Record)
			if err == nil {
				mu.Lock()
				defer mu.Unlock()
				records = append(records, record)
			}
			return err
		})
	})

	complete = len(responding) == len(aggregators)
	for i, err := range errs {
		if err != nil {
			s.failed[responding[i].Node.Id], complete = true, false
		}
	}
	return records, complete
}

func (s *planning) checkKind() {
	var known []string
	for _, kind := range auditfacts.SearchKinds() {
		known = append(known, string(kind))
	}

	if kind := s.Request.Kind; kind != "" && !slices.Contains(known, kind) {
		s.Unknown = append(s.Unknown, fmt.Sprintf("unknown kind %.64q%s", kind, names.Suggest(kind, known)))
	}
}

// checkRegion reports an unknown region filter. It also searches the log, which may have records from a
// region that no longer has nodes.
func (s *planning) checkRegion(ctx context.Context) {
	region := s.Request.Region
	if region == "" || slices.Contains(s.Regions, region) {
		return
	}

	found, complete := s.lookUp(ctx, &iapmeshv1.QueryRequest{Region: region, Limit: 1}, s.Aggregators)
	if complete && len(found) == 0 {
		s.Unknown = append(s.Unknown,
			fmt.Sprintf("unknown region %.64q%s", region, names.Suggest(region, s.Regions)))
	}
}

// Actions returns the names of the actions that the leader records.
func Actions() (all []string) {
	for _, a := range action.All() {
		if name := a.Row().Name; name != "" && !slices.Contains(all, name) {
			all = append(all, name)
		}
	}
	return all
}

// checkAction reports an unknown action filter. It also searches the log, because other nodes record actions
// too.
func (s *planning) checkAction(ctx context.Context) {
	name := s.Request.Action
	if name == "" || slices.Contains(Actions(), name) {
		return
	}

	found, complete := s.lookUp(ctx, &iapmeshv1.QueryRequest{Action: name, Limit: 1}, s.Aggregators)
	if complete && len(found) == 0 {
		s.Unknown = append(s.Unknown,
			fmt.Sprintf("no record has the action %.64q%s", name, names.Suggest(name, Actions())))
	}
}
