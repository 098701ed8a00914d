package access

import (
	"cmp"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/auditread"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/resource/skew"
	"github.com/iapmesh/iapmesh/node/signin/signins"
	"github.com/iapmesh/iapmesh/node/state"
	"github.com/iapmesh/iapmesh/policy"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// Mesh is an administrator's client for a mesh. Its methods require only the viewer role. Their errors have a
// kind from internal/fault.
type Mesh struct {
	API         grpc.ClientConnInterface // connection to the leader's admin API
	Aggregators []Aggregator             // the trusted aggregators
	Patience    time.Duration            // timeout for one aggregator search; default 30s
	Now         func() time.Time         // default time.Now
}

// Aggregator is a node that stores audit records.
type Aggregator struct {
	Name   string
	Client iapmeshv1.AuditServiceClient
}

func (m *Mesh) now() time.Time {
	if m.Now == nil {
		return time.Now()
	}
	return m.Now()
}

// Record is an audit record together with its position in the audit log.
type Record struct {
	ID           string `json:"id"` // node/run/number
	audit.Record `json:"record"`
}

// Found is the result of a search.
type Found struct {
	Records []Record // oldest first
	// Matches is the number of matching records, including those beyond the limit. A record that its node sent
	// to two aggregators may be counted twice.
	Matches uint64
	// Missing has a sentence for each aggregator that did not respond, and whose records may therefore be
	// missing. With QueryRequest.ReportCoverage, it also has a sentence for each gap that the aggregators
	// report.
	Missing []string
}

// Search limits.
const (
	recordsFound = 50
	maxFoundSize = 64 << 20 // bytes kept per aggregator; the oldest records are dropped
)

// Search returns the newest req.Limit matching records (50 by default) from all aggregators. It ignores
// req.Follow. It returns an error only if no aggregator responds.
func (m *Mesh) Search(ctx context.Context, req *iapmeshv1.QueryRequest) (*Found, error) {
	if len(m.Aggregators) == 0 {
		return nil, fault.New(fault.Unavailable, "the mesh has no aggregator")
	}

	req = proto.CloneOf(req)
	req.Limit, req.Newest, req.Follow = cmp.Or(req.Limit, recordsFound), true, false
	ctx, cancel := context.WithTimeout(ctx, cmp.Or(m.Patience, 30*time.Second))
	defer cancel()
	parts, errs := auditread.AskAll(m.Aggregators,
		func(a Aggregator) (answer, error) { return a.search(ctx, req) })

	out, missing := new(Found), "Records from aggregator %s are missing: %v."
	if slices.ContainsFunc(parts, func(a answer) bool { return a.copies > 0 }) {
		missing = "Aggregator %s did not respond, so records that were not replicated to another aggregator are " +
			"missing: %v."
	}
	for i, err := range errs {
		if err != nil {
			err = fault.FromStatus(err)
			if ctx.Err() != nil {
				err = fault.New(fault.Unavailable, "timed out")
			}
			errs[i] = fmt.Errorf("aggregator %s: %w", m.Aggregators[i].Name, err)
			out.Missing = append(out.Missing, fmt.Sprintf(missing, m.Aggregators[i].Name, err))
			parts[i] = answer{}
		}
		out.Records = append(out.Records, parts[i].Records...)
	}
	if len(out.Missing) == len(errs) {
		return nil, errors.Join(errs...)
	}

	for _, part := range parts {
		for _, gap := range part.Missing {
			if !slices.Contains(out.Missing, gap) {
				out.Missing = append(out.Missing, gap)
			}
		}
	}

	out.Records = auditread.Merge(out.Records, func(r Record) time.Time { return r.Time },
		func(r Record) string { return auditread.IdentityOf(r.ID, r.Record) })
	out.Matches = matchesOf(parts, uint64(len(out.Records)))
	out.Records = out.Records[max(0, len(out.Records)-int(req.Limit)):]
	return out, nil
}

// answer is one aggregator's search result.
type answer struct {
	Found
	copies uint64 // number of matches that were copied from other aggregators
}

// matchesOf estimates the total number of matches on all aggregators. distinct is the number of distinct
// records that they returned.
//
// It takes the larger of two estimates, neither of which counts a copied record twice. The first is the sum
// of all aggregators' matches, excluding copies, which misses the records of a lost aggregator. The second is
// the largest count of any one aggregator, which misses records that are not copied yet.
func matchesOf(answers []answer, distinct uint64) uint64 {
	var firstHand, largest, unsent uint64
	for _, a := range answers {
		firstHand, largest = firstHand+a.Matches-min(a.copies, a.Matches), max(largest, a.Matches)
		unsent += a.Matches - uint64(len(a.Records))
	}
	return min(max(firstHand, largest, distinct), distinct+unsent)
}

func (a Aggregator) search(ctx context.Context, req *iapmeshv1.QueryRequest) (out answer, err error) {
	var newest []*iapmeshv1.QueryResponse
	size, count := 0, uint32(0)
	err = auditread.Query(ctx, a.Client, req, func(resp *iapmeshv1.QueryResponse) error {
		// An aggregator sends its coverage only once, unless the query follows the log.
		if resp.Coverage != nil && out.Missing == nil {
			out.Missing = []string{}
			for _, gap := range resp.Coverage.Gaps {
				out.Missing = append(out.Missing, gap.Message)
			}
			return nil
		}

		if count++; count > req.Limit {
			return fault.New(fault.Exhausted, "its response is too large")
		}
		newest, out.Matches = append(newest, resp), max(resp.Matches, uint64(count))
		out.copies = resp.CopiedMatches

		// Users control the size of records through their request paths. Drop the oldest records so that users
		// cannot make a search fail.
		for size += proto.Size(resp); size > maxFoundSize; newest[0], newest = nil, newest[1:] {
			size -= proto.Size(newest[0])
		}
		return nil
	})
	if err != nil {
		return out, err
	}

	for _, resp := range newest {
		// Skip records that cannot be decoded. Only a compromised node writes a record that exceeds the size
		// limit when decoded.
		if r, err := audit.Decode(resp.Record); err == nil {
			out.Records = append(out.Records, Record{resp.Id, r})
		}
	}
	return out, nil
}

// meshInfo holds the mesh's current configuration and nodes.
type meshInfo struct {
	resources *iapmeshv1.GetResourcesResponse
	decoded   skew.Resources
	config    *resource.Configuration // excludes the resources in decoded.Gaps
	nodes     []*iapmeshv1.NodeStatus
	regions   []string
}

func (m *Mesh) load(ctx context.Context) (*meshInfo, error) {
	nodes, err := iapmeshv1.NewNodeServiceClient(m.API).ListNodes(ctx, new(iapmeshv1.ListNodesRequest))
	if err != nil {
		return nil, fault.FromStatus(err)
	}
	return m.loadWith(ctx, nodes.Nodes)
}

// loadWith fetches the current configuration. nodes is nil if the caller may not list the nodes.
func (m *Mesh) loadWith(ctx context.Context, nodes []*iapmeshv1.NodeStatus) (p *meshInfo, err error) {
	p = &meshInfo{nodes: nodes}
	p.resources, err = iapmeshv1.NewConfigServiceClient(m.API).GetResources(ctx,
		new(iapmeshv1.GetResourcesRequest))
	if err != nil {
		return nil, fault.FromStatus(err)
	}

	p.decoded = decode(p.resources)
	p.regions = skew.Regions(nodes, p.decoded.Docs)
	if p.config, err = p.decoded.Compile(nil, p.regions); err != nil {
		return nil, err
	}
	return p, nil
}

// decode decodes a stored configuration.
func decode(stored *iapmeshv1.GetResourcesResponse) (out skew.Resources) {
	conventional := map[resource.Ref]bool{}
	for _, e := range stored.Manifest.GetEntries() {
		conventional[resource.Ref{Kind: e.Kind, Name: e.Name}] = e.ConventionalEndpoints
	}

	for _, r := range stored.Resources {
		doc, gap := skew.Decode(r)
		if gap == nil {
			doc.Hash, doc.ConventionalEndpoints = hashOf(r, stored.Hashes), conventional[doc.Ref()]
		}
		out.Add(doc, gap)
	}
	return out
}

// decodeNext decodes the resources that would replace the current configuration, and returns their digest.
func (p *meshInfo) decodeNext(
	resources map[resource.Ref]*iapmeshv1.Resource, storedHashes map[string][]byte,
) (out skew.Resources, digest [32]byte) {
	hashes := make(map[resource.Ref][32]byte, len(resources))
	for _, ref := range slices.SortedFunc(maps.Keys(resources), resource.Ref.Compare) {
		hashes[ref] = hashOf(resources[ref], storedHashes)
		old := p.config.Document(ref)
		if old.Hash == hashes[ref] {
			out.Add(old, nil)
			continue
		}

		doc, gap := skew.Decode(resources[ref])
		out.Add(doc, gap)
	}
	return out, resource.Digest(hashes)
}

// hashOf returns a resource's hash. It prefers the hash in stored, which is keyed by kind/name, because the
// leader may redact part of a resource.
func hashOf(r *iapmeshv1.Resource, stored map[string][]byte) [32]byte {
	ref := resource.Ref{Kind: r.Kind, Name: r.Name}
	if hash := stored[ref.String()]; len(hash) == sha256.Size {
		return [32]byte(hash)
	}
	return resource.HashOf(ref, r.Spec)
}

// node returns the node with the given ID, or nil if there is none.
func (p *meshInfo) node(id string) *iapmeshv1.Node {
	for _, n := range p.nodes {
		if n.Node.Id == id {
			return n.Node
		}
	}
	return nil
}

// hasProxy reports whether a region has a proxy, like state.View.HasProxy.
func (p *meshInfo) hasProxy(region string) bool {
	return slices.ContainsFunc(p.nodes, func(n *iapmeshv1.NodeStatus) bool {
		return n.Node.Region == region && slices.Contains(n.Node.Roles, iapmeshv1.Role_ROLE_PROXY) &&
			n.Node.State != iapmeshv1.NodeState_NODE_STATE_LEFT
	})
}

// suspect reports whether a node is revoked or quarantined, and so may be compromised.
func (p *meshInfo) suspect(id string) bool {
	s := p.node(id).GetState()
	return s == iapmeshv1.NodeState_NODE_STATE_REVOKED || s == iapmeshv1.NodeState_NODE_STATE_QUARANTINED
}

func identityOf(u *iapmeshv1.AccessUser) identity.Identity {
	who := identity.Identity{Subject: u.Subject, Email: u.Email, Name: u.Name, Groups: u.Groups,
		Temporary: u.TemporaryGroups, Claims: u.Claims,
		UnverifiedEmail: u.UnverifiedEmail, GroupsUnknown: u.GroupsUnknown, GroupsCause: u.GroupsCause,
		GroupsAmong: u.GroupsAmong, AMR: u.Amr, AuthTime: state.Time(u.AuthTime), ACR: u.Acr,
		Device: signins.DeviceOf(u.Device)}
	return policy.AssumeCurrentGroups(who)
}
