package access_test

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/access"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// fakeLeader answers the API calls of an access.Mesh, so that tests can use audit records that no honest
// node would write. The tests in cmd/iapmesh cover the same features with real nodes.
type fakeLeader struct {
	grpc.ClientConnInterface
	*fakeMesh
	resources *iapmeshv1.GetResourcesResponse // the configuration that has been in force for the past day
	log       *fakeAuditLog
	keys      []*iapmeshv1.ProvisioningKey
}

func newLeader(t testing.TB, yaml string, blocked ...string) *fakeLeader {
	t.Helper()
	l := &fakeLeader{fakeMesh: newMesh(t, yaml, blocked...), log: new(fakeAuditLog)}
	l.resources = &iapmeshv1.GetResourcesResponse{Resources: parse(t, yaml), ManifestDigest: l.view.Config.Digest[:],
		Manifest: &iapmeshv1.Manifest{At: state.Stamp(now.Add(-24 * time.Hour))}}
	return l
}

func parse(t testing.TB, yaml string) (out []*iapmeshv1.Resource) {
	t.Helper()
	docs, err := resource.Parse("mesh.yaml", []byte(yaml))
	if err != nil {
		t.Fatal(err)
	}
	for _, d := range docs {
		out = append(out, &iapmeshv1.Resource{Kind: d.Ref().Kind, Name: d.Ref().Name, Spec: d.JSON})
	}
	return out
}

func (l *fakeLeader) client() *access.Mesh {
	return &access.Mesh{API: l, Aggregators: []access.Aggregator{{Name: "agg-1", Client: l.log}},
		Now: func() time.Time { return now }}
}

func (l *fakeLeader) Invoke(ctx context.Context, _ string, req, resp any, _ ...grpc.CallOption) (err error) {
	var answer proto.Message
	switch req := req.(type) {
	case *iapmeshv1.ListNodesRequest:
		node := func(id, name string, s iapmeshv1.NodeState) *iapmeshv1.NodeStatus {
			return &iapmeshv1.NodeStatus{Node: &iapmeshv1.Node{Id: id, Name: name, Region: "eu-west", State: s}}
		}
		answer = &iapmeshv1.ListNodesResponse{Nodes: []*iapmeshv1.NodeStatus{
			node("n1", "px-1", iapmeshv1.NodeState_NODE_STATE_ACTIVE), node("n2", "px-2", iapmeshv1.NodeState_NODE_STATE_ACTIVE),
			node("n3", "stolen", iapmeshv1.NodeState_NODE_STATE_REVOKED)}}
	case *iapmeshv1.GetResourcesRequest:
		if answer = l.resources; len(req.ManifestDigest) > 0 && !bytes.Equal(req.ManifestDigest, l.resources.ManifestDigest) {
			err = fault.New(fault.NotFound, "the mesh knows no configuration %x", req.ManifestDigest[:4])
		}
	case *iapmeshv1.ListKeysRequest:
		answer = &iapmeshv1.ListKeysResponse{Keys: l.keys}
	case *iapmeshv1.ListAccessRequest:
		answer, err = l.server().ListAccess(ctx, req)
	default:
		return nil
	}

	if err == nil {
		proto.Merge(resp.(proto.Message), answer)
	}
	return fault.ToStatus(err)
}

// fakeAuditLog is an aggregator that filters its records only by kind, request ID and route.
type fakeAuditLog struct {
	iapmeshv1.AuditServiceClient
	records []audit.Record
	down    bool
	hangs   bool
	copies  uint64 // how many of the matching records are copies from other aggregators
}

func (a *fakeAuditLog) Query(
	ctx context.Context, req *iapmeshv1.QueryRequest, _ ...grpc.CallOption,
) (iapmeshv1.AuditService_QueryClient, error) {
	if a.hangs {
		<-ctx.Done()
		return nil, ctx.Err()
	}
	if a.down {
		return nil, fault.ToStatus(fault.New(fault.Unavailable, "connection refused"))
	}

	s := new(recordStream)
	for i, r := range a.records {
		if (req.Kind == "" || req.Kind == string(r.Kind)) && strings.HasPrefix(r.RequestID, req.RequestId) &&
			(len(req.Routes) == 0 || slices.Contains(req.Routes, r.Route)) {
			s.rest = append(s.rest, &iapmeshv1.QueryResponse{Id: fmt.Sprintf("%s/1/%d", r.Node, i), Record: r.AppendJSON(nil)})
		}
	}

	for _, r := range s.rest {
		r.Matches, r.CopiedMatches = uint64(len(s.rest)), a.copies
	}
	s.rest = s.rest[max(0, len(s.rest)-int(req.Limit)):]
	return s, nil
}

type recordStream struct {
	grpc.ClientStream
	rest []*iapmeshv1.QueryResponse
}

func (s *recordStream) Recv() (next *iapmeshv1.QueryResponse, err error) {
	if len(s.rest) == 0 {
		return nil, io.EOF
	}
	next, s.rest = s.rest[0], s.rest[1:]
	return next, nil
}

const requestID = "4f1c20b7a9d34e5f8a6b7c8d9e0f1a2b"

// allowed returns the audit record of an allowed request by ana to billing an hour ago, with the edits
// applied.
func (l *fakeLeader) allowed(edits ...func(*audit.Record)) audit.Record {
	r := audit.Record{Kind: audit.KindDecision, Time: now.Add(-time.Hour), RequestID: requestID, Route: "billing",
		Method: "GET", Host: "billing.example.com", Path: "/invoices", SourceIP: "203.0.113.24", Node: "n1",
		Region: "eu-west", Decision: audit.Allow, Reason: "allowed by billing#0", Policies: []string{"billing#0"},
		Manifest: fmt.Sprintf("%x", l.view.Config.Digest), ViewAgeMS: 100,
		Actor: audit.Actor{Subject: "okta/ana", Email: "ana@example.com", SessionID: "TEJRMFQ4AB"}}
	for _, edit := range edits {
		edit(&r)
	}
	return r
}

func TestSearchQueriesAllAggregators(t *testing.T) {
	t.Parallel()
	l := newLeader(t, routes)
	at := func(after time.Duration, node string) audit.Record {
		return l.allowed(func(r *audit.Record) { r.Time, r.Node = now.Add(after), node })
	}
	l.log.records = []audit.Record{at(1, "n1"), at(3, "n1")}

	m := l.client()
	m.Aggregators = append(m.Aggregators, access.Aggregator{Name: "agg-2", Client: &fakeAuditLog{down: true}},
		access.Aggregator{Name: "agg-3", Client: &fakeAuditLog{records: []audit.Record{at(1, "n1"), at(2, "n2")}}})

	found, err := m.Search(t.Context(), &iapmeshv1.QueryRequest{Limit: 2})
	if err != nil || found.Matches != 3 || len(found.Records) != 2 || found.Records[0].ID != "n2/1/1" ||
		!slices.Equal(found.Missing, []string{"Records from aggregator agg-2 are missing: connection refused."}) {
		t.Errorf("Search: error %v, result %+v; want 3 matches, the newest 2 records, and agg-2 reported as missing",
			err, found)
	}

	if _, err := m.Explain(t.Context(), "00000000"); !fault.Is(err, fault.Unavailable) {
		t.Errorf("Explain of an unknown ID while agg-2 is down: got error %v, want Unavailable because agg-2 may have the record",
			err)
	}
}

func TestSearchDoesNotCountCopiesTwice(t *testing.T) {
	t.Parallel()
	// logWith returns an aggregator with the given numbers of records from the nodes n1 and n2.
	logWith := func(n1, n2 int, copies uint64) *fakeAuditLog {
		return &fakeAuditLog{copies: copies, records: slices.Concat(slices.Repeat([]audit.Record{{Node: "n1"}}, n1),
			slices.Repeat([]audit.Record{{Node: "n2"}}, n2))}
	}

	for name, logs := range map[string][]*fakeAuditLog{
		"no copies":                    {logWith(7, 0, 0), logWith(0, 3, 0)},
		"some copies":                  {logWith(7, 1, 1), logWith(4, 3, 4)},
		"all copies":                   {logWith(7, 3, 3), logWith(7, 3, 7)},
		"the other one is down":        {logWith(7, 3, 3), {down: true}},
		"its replacement still copies": {logWith(7, 3, 3), logWith(5, 0, 5)},
	} {
		var m access.Mesh
		for _, log := range logs {
			m.Aggregators = append(m.Aggregators, access.Aggregator{Name: "agg", Client: log})
		}
		if found, err := m.Search(t.Context(), &iapmeshv1.QueryRequest{Limit: 2}); err != nil || found.Matches != 10 {
			t.Errorf("%s: Search = %+v, %v; want 10 matches", name, found, err)
		}
	}
}

func TestRoutesSummarizeWhoHasAccess(t *testing.T) {
	t.Parallel()
	all, err := newLeader(t, routes).client().Routes(t.Context())
	var got []string
	for _, r := range all {
		got = append(got, fmt.Sprint(r.Addresses, " ", r.Who))
	}

	want := []string{"[billing.example.com] in group okta/finance; in group okta/auditors (with conditions); 1 policy denies",
		"[db.example.com:5432] in group okta/eng", "[menu.example.com] anyone",
		"[*.warehouse.example.com/stock] in group okta/eng (with conditions)"}
	if err != nil || !slices.Equal(got, want) {
		t.Errorf("Routes: error %v, summaries %q; want %q", err, got, want)
	}
}

func TestSearchTruncatesResultsWithVeryLongPaths(t *testing.T) {
	t.Parallel()
	log, path := new(fakeAuditLog), "/"+strings.Repeat("a", 60<<10)
	for i := range 1200 {
		log.records = append(log.records, audit.Record{Kind: audit.KindDecision, Time: time.Unix(int64(i), 0), Path: path})
	}

	m := access.Mesh{Aggregators: []access.Aggregator{{Name: "one", Client: log}}}
	found, err := m.Search(t.Context(), &iapmeshv1.QueryRequest{Limit: 2000})
	if err != nil {
		t.Fatal(err)
	}

	if n := len(found.Records); found.Matches != 1200 || n == 0 || n == 1200 || found.Records[n-1].Time.Unix() != 1199 {
		t.Errorf("Search returned %d of %d records, want only the newest of 1200 that fit the size limit", n, found.Matches)
	}
}
