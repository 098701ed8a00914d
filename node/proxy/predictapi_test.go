package proxy_test

import (
	"bytes"
	"context"
	"io"
	"slices"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/access"
	"github.com/iapmesh/iapmesh/node/resource"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// adminAPI fakes the parts of the leader's and an aggregator's API that package access calls, backed by a
// testMesh.
type adminAPI struct {
	grpc.ClientConnInterface
	iapmeshv1.AuditServiceClient
	mesh     *testMesh
	signIns  lastSignIns
	groups   []audit.Record                    // the leader's audit records of each sign-in's groups
	versions []*iapmeshv1.GetResourcesResponse // configuration versions, oldest first; the last one is in force
}

func (a *adminAPI) client() *access.Mesh {
	return &access.Mesh{API: a, Aggregators: []access.Aggregator{{Name: "agg", Client: a}}}
}

func (a *adminAPI) server() *access.Server {
	return access.New(access.Config{Views: a.mesh.views, Region: "eu-west", Now: time.Now, Users: a.signIns})
}

func versionOf(t *testing.T, yaml string) *iapmeshv1.GetResourcesResponse {
	t.Helper()
	docs, err := resource.Parse("mesh.yaml", []byte(yaml))
	if err != nil {
		t.Fatal(err)
	}
	config, err := resource.Compile(docs, []string{"eu-west"})
	if err != nil {
		t.Fatal(err)
	}

	out := &iapmeshv1.GetResourcesResponse{ManifestDigest: config.Digest[:]}
	for _, d := range docs {
		out.Resources = append(out.Resources, &iapmeshv1.Resource{Kind: d.Ref().Kind, Name: d.Ref().Name, Spec: d.JSON})
	}
	return out
}

// dryRun returns the dry-run response for applying next, which must have the same resources in the same
// order as the current version.
func (a *adminAPI) dryRun(next *iapmeshv1.GetResourcesResponse) *iapmeshv1.ApplyResponse {
	out := &iapmeshv1.ApplyResponse{ManifestDigest: next.ManifestDigest}
	for i, r := range a.versions[len(a.versions)-1].Resources {
		if after := next.Resources[i].Spec; !bytes.Equal(r.Spec, after) {
			out.Changes = append(out.Changes,
				&iapmeshv1.ResourceChange{Kind: r.Kind, Name: r.Name, Action: "update", Before: r.Spec, After: after})
		}
	}
	return out
}

func (a *adminAPI) Invoke(ctx context.Context, method string, req, resp any, _ ...grpc.CallOption) (err error) {
	var answer proto.Message
	switch req := req.(type) {
	case *iapmeshv1.ListNodesRequest:
		nodes := new(iapmeshv1.ListNodesResponse)
		for id, n := range a.mesh.records.Nodes {
			nodes.Nodes = append(nodes.Nodes, &iapmeshv1.NodeStatus{Node: &iapmeshv1.Node{Id: id, Name: n.Name,
				Region: n.Region, Roles: []iapmeshv1.Role{iapmeshv1.Role_ROLE_PROXY}}})
		}
		answer = nodes
	case *iapmeshv1.GetResourcesRequest:
		for _, v := range a.versions {
			if len(req.ManifestDigest) == 0 || bytes.Equal(req.ManifestDigest, v.ManifestDigest) {
				answer = v
			}
		}
	case *iapmeshv1.ListAccessRequest:
		answer, err = a.server().ListAccess(ctx, req)
	}

	if err == nil && answer == nil {
		err = fault.New(fault.Internal, "no answer to %s", method)
	}
	if err == nil {
		proto.Merge(resp.(proto.Message), answer)
	}
	return fault.ToStatus(err)
}

func (a *adminAPI) Query(
	_ context.Context, req *iapmeshv1.QueryRequest, _ ...grpc.CallOption,
) (iapmeshv1.AuditService_QueryClient, error) {
	log := a.mesh.auditLog
	log.mu.Lock()
	defer log.mu.Unlock()

	found := new(queryStream)
	for _, records := range [][]audit.Record{a.groups, log.records} {
		for i := range records {
			r := &records[i]
			if (req.Kind == "" || req.Kind == string(r.Kind)) && (req.RequestId == "" || req.RequestId == r.RequestID) &&
				(len(req.Routes) == 0 || slices.Contains(req.Routes, r.Route)) {
				found.rest = append(found.rest, &iapmeshv1.QueryResponse{Id: audit.ID{Node: "eu", Run: "1", Seq: uint64(i)}.String(),
					Record: r.AppendJSON(nil)})
			}
		}
	}

	found.rest = found.rest[max(0, len(found.rest)-int(req.Limit)):]
	return found, nil
}

type queryStream struct {
	grpc.ClientStream
	rest []*iapmeshv1.QueryResponse
}

func (s *queryStream) Recv() (next *iapmeshv1.QueryResponse, err error) {
	if len(s.rest) == 0 {
		return nil, io.EOF
	}
	next, s.rest = s.rest[0], s.rest[1:]
	return next, nil
}
