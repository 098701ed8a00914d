package cli

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/iapmesh/iapmesh/audit/auditread"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/feature"
	"github.com/iapmesh/iapmesh/node/access"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// AccessMesh returns an access.Mesh for querying the profile's mesh and its active aggregators.
func (c *Context) AccessMesh(ctx context.Context, timeout time.Duration) (*access.Mesh, error) {
	status, err := c.StatusSummary(ctx)
	if err != nil {
		return nil, err
	}
	mesh := &access.Mesh{API: c.LeaderConn(), Patience: max(timeout, c.Timeout)}
	for _, n := range status.Nodes {
		if IsActiveAggregator(n.Node) {
			mesh.Aggregators = append(mesh.Aggregators,
				access.Aggregator{Name: n.Node.Name,
					Client: iapmeshv1.NewAuditServiceClient(c.NodeConn(n.Node))})
		}
	}
	return mesh, nil
}

// leaderTimeout is how long a search waits for the status before it checks whether the mesh has a leader.
const leaderTimeout = 3 * time.Second

// StatusForSearch is like StatusFor, but also works without a leader. In that case, fromLeader is false, and
// the status contains only the nodes that one control node knows about, without their health.
func (c *Context) StatusForSearch(
	ctx context.Context, req *iapmeshv1.GetStatusRequest,
) (status *iapmeshv1.Status, fromLeader bool, err error) {
	if !c.WithoutLeader.Load() {
		brief, cancel := context.WithTimeout(ctx, leaderTimeout)
		defer cancel()

		status, err = c.StatusFor(brief, req)
		if err == nil || brief.Err() == nil && !fault.Is(err, fault.Unavailable) {
			return status, true, err
		}
	}

	// Listing nodes requires a leader, but any node can list the keys and the nodes that joined with them.
	keys, err := Unary(ctx, c, iapmeshv1.KeyServiceClient.ListKeys, &iapmeshv1.ListKeysRequest{})
	if err != nil {
		return nil, false, err
	}
	if !c.WithoutLeader.Load() { // there is a leader, but it is slow
		status, err = c.StatusFor(ctx, req)
		return status, true, err
	}

	status = &iapmeshv1.Status{}
	seen := map[string]bool{}
	for _, key := range keys.Keys {
		resp, err := c.GetKey(ctx, key.Id)
		if err != nil {
			return nil, false, err
		}

		for _, n := range resp.Nodes {
			if !seen[n.Id] {
				seen[n.Id] = true
				status.Nodes = append(status.Nodes, &iapmeshv1.NodeStatus{Node: n})
			}
		}
	}
	return status, false, nil
}

// PickAggregators returns the aggregators to query: the one named by ref, or all active aggregators if ref is
// empty.
func PickAggregators(s *iapmeshv1.Status, ref string) ([]*iapmeshv1.Node, error) {
	if ref != "" {
		n := FindNode(s, ref)
		if n == nil || !HasRole(n.Node, iapmeshv1.Role_ROLE_AGGREGATOR) {
			return nil, fault.New(fault.NotFound, "no aggregator %q", ref)
		}
		if !IsTrusted(n.Node) {
			return nil, fault.New(fault.Denied, "aggregator %s is %s and cannot be queried", n.Node.Name,
				EnumText(n.Node.State))
		}
		return []*iapmeshv1.Node{n.Node}, nil
	}

	var out []*iapmeshv1.Node
	for _, n := range s.Nodes {
		if IsActiveAggregator(n.Node) {
			out = append(out, n.Node)
		}
	}

	if len(out) == 0 {
		return nil, Hint(fault.New(fault.NotFound, "the mesh has no aggregator"),
			"Nodes keep their audit logs locally until there is an aggregator. Grant the role to an existing node "+
				"(iapmesh grant role NODE aggregator), or run a new node with --roles aggregator.")
	}
	return out, nil
}

// AskAggregators queries the aggregators concurrently and invokes the callback once per distinct record. When
// following, or when there is only one aggregator, records are delivered as they arrive. Otherwise they are
// delivered in time order. If req requests coverage, the callback also receives coverage messages as they
// arrive.
func (c *Context) AskAggregators(
	ctx context.Context, nodes []*iapmeshv1.Node, req *iapmeshv1.QueryRequest,
	visit func(*iapmeshv1.QueryResponse) error,
) error {
	type timed struct {
		r  *iapmeshv1.QueryResponse
		at time.Time
	}
	var all []timed
	take, merge := auditread.Once(visit), len(nodes) > 1 && !req.Follow
	if merge {
		take = auditread.Once(func(r *iapmeshv1.QueryResponse) error {
			var head struct{ Time time.Time }
			if err := json.Unmarshal(r.Record, &head); err != nil {
				return fault.New(fault.Internal, "record %s: %w", r.Id, err)
			}
			all = append(all, timed{r, head.Time})
			return nil
		})
	}

	waiting := c.Await("the aggregators")
	defer waiting.Stop()
	var mu sync.Mutex
	_, errs := auditread.AskAll(nodes, func(n *iapmeshv1.Node) (struct{}, error) {
		return struct{}{}, c.askAggregator(ctx, n, req, func(r *iapmeshv1.QueryResponse) error {
			mu.Lock()
			defer mu.Unlock()
			if !merge {
				waiting.Stop()
			}
			if r.Coverage != nil && req.ReportCoverage {
				return visit(r)
			}
			return take(r)
		})
	})
	waiting.Stop()

	if req.Follow && ctx.Err() != nil {
		return nil // an interrupt is the normal way to stop following
	}

	all = auditread.Merge(all, func(t timed) time.Time { return t.at }, func(t timed) string { return t.r.Id })
	if limit := int(req.Limit); limit > 0 && len(all) > limit {
		all = all[len(all)-limit:]
	}
	for _, t := range all {
		if err := visit(t.r); err != nil {
			return err
		}
	}
	return errors.Join(errs...)
}

// askAggregator streams the query results of one aggregator.
func (c *Context) askAggregator(ctx context.Context, n *iapmeshv1.Node, req *iapmeshv1.QueryRequest, visit auditread.Each) error {
	err := c.Client.CallNode(ctx, n.Id, n.Addresses.Mesh, auditread.QueryCall(req, visit))
	if err != nil {
		err = fmt.Errorf("aggregator %s (%s): %w", n.Name, n.Addresses.Mesh, err)
		if fault.Is(err, fault.Unavailable) {
			return Hint(err, "Run iapmesh status to see whether the aggregator is down or has a damaged file. "+
				"While it is down, nodes keep their records.")
		}
		return err
	}
	return nil
}

// UsesAuditStore reports whether the mesh uses the audit store feature, with which aggregators replicate
// records.
func UsesAuditStore(s *iapmeshv1.Status) bool {
	return slices.Contains(s.Compatibility.GetFeaturesInUse(), feature.AuditStore)
}

// FilterHints returns hints about likely mistakes in --user and --route, for use when they matched nothing.
func (c *Context) FilterHints(ctx context.Context, user, route string) (hints []string) {
	if user != "" && !strings.ContainsAny(user, "@/") {
		hints = append(hints, fmt.Sprintf("--user %.64q: specify the full email address or PROVIDER/ID.", user))
	}
	if route == "" {
		return hints
	}
	ctx, cancel := context.WithTimeout(ctx, 3*time.Second) // a hint is not worth waiting for a leader
	defer cancel()
	resp, err := Unary(ctx, c, iapmeshv1.ConfigServiceClient.GetResources,
		&iapmeshv1.GetResourcesRequest{Kind: "Route", Name: route})
	if fault.Is(err, fault.NotFound) || err == nil && len(resp.Resources) == 0 {
		hints = append(hints,
			fmt.Sprintf("The mesh currently has no route %.64q. To list routes: iapmesh get routes", route))
	}
	return hints
}

// RequestNotFound returns the error for a request ID that has no audit record.
func RequestNotFound(id string) error {
	return Hint(fault.New(fault.NotFound, "no record has the request ID %.64q", id),
		"Records take a few seconds to arrive. Some refusals are counted rather than logged individually: 401 "+
			"responses to programs that are not signed in (the response explains why), refusals beyond 60 per "+
			"minute from one address, and repeated refusals by a route's rate limit. To see the counts: iapmesh "+
			"query audit --kind refusals")
}
