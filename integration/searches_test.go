package integration_test

import (
	"context"
	"slices"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/rpc"
	"github.com/iapmesh/iapmesh/node"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
)

// searchClient calls the AuditService of an aggregator directly, as grpcurl does.
func searchClient(t *testing.T, mesh *nodetest.Mesh, at *nodetest.Region) iapmeshv1.AuditServiceClient {
	t.Helper()
	client, err := mesh.Profile().Dial()
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { client.Close() })

	id := at.NodeID()
	return iapmeshv1.NewAuditServiceClient(rpc.Conn(func(ctx context.Context, f rpc.Func) error {
		return client.CallNode(ctx, id, at.API(), f)
	}))
}

// awaitSearches waits until the aggregator has at least one search record with the given filter, and
// returns all such records.
func awaitSearches(mesh *nodetest.Mesh, at *nodetest.Region, filter string) (records []audit.Record) {
	mesh.Eventually("a record with the filter "+filter, func() bool {
		for _, found := range at.Records(&iapmeshv1.QueryRequest{Kind: "search"}) {
			if r, err := audit.Decode(found.Record); err == nil && r.Detail["filter"] == filter {
				records = append(records, r)
			}
		}
		return len(records) > 0
	})
	return records
}

func TestAuditLogSearchesAreThemselvesAudited(t *testing.T) {
	t.Parallel()
	ctx, mesh := t.Context(), nodetest.Start(t, "eu-west")
	control := mesh.In("eu-west")
	mesh.UseKey("store", iapmeshv1.Role_ROLE_AGGREGATOR)
	store := mesh.AddNode("store", "aggregator")
	client, storeID := searchClient(t, mesh, store), store.NodeID()

	search := func(req *iapmeshv1.QueryRequest) {
		mesh.Eventually("the aggregator returns a record", func() bool {
			stream, err := client.Query(ctx, req)
			if err == nil {
				_, err = stream.Recv()
			}
			return err == nil
		})
	}

	search(&iapmeshv1.QueryRequest{Kind: "run", Follow: true})
	control.Records(&iapmeshv1.QueryRequest{User: "dev/ana"})
	store.Records(&iapmeshv1.QueryRequest{User: "dev/ana"})
	_, err := client.Summarize(ctx, &iapmeshv1.SummarizeRequest{ProvisioningKeys: []string{"k"}})
	if err != nil {
		t.Fatal(err)
	}
	if _, err := client.Fetch(ctx, &iapmeshv1.FetchRequest{}); err != nil {
		t.Fatal(err)
	}

	// Each aggregator reports in order, so any duplicate is stored before these two records.
	awaitSearches(mesh, control, "all")
	awaitSearches(mesh, control, "kind=search")
	for filter, action := range map[string]string{
		"kind=run follow=true": audit.ActionSearch,
		"user=dev/ana":         audit.ActionSearch,
		"provisioning_keys=k":  audit.ActionSummarize,
		"all":                  audit.ActionExport,
	} {
		got := awaitSearches(mesh, control, filter)
		if len(got) != 1 || got[0].Detail["action"] != action ||
			got[0].Actor.Subject != "admin/"+mesh.Profile().Name {
			t.Errorf("records of the search %q: want one %s by the administrator, got %+v", filter, action, got)
		}
	}

	// Without any control node, the search still works, and its record is delivered later.
	control.Stop()
	search(&iapmeshv1.QueryRequest{Limit: 1})
	control.Start()
	control.AwaitReady()
	if r := awaitSearches(mesh, control, "limit=1")[0]; r.Detail["aggregator"] != storeID {
		t.Errorf("record of the search = %+v, want it to name the aggregator", r)
	}
}

func TestAuditSearchWorksWhileAuditSpoolIsFull(t *testing.T) {
	t.Parallel()
	mesh := nodetest.StartWith(t, func(c *node.Config) {
		c.Roles = []string{"control", "proxy"}
		c.Audit = node.Audit{SegmentBytes: 300 << 10, MaxBytes: 600 << 10}
	}, "eu-west")
	mesh.UseKey("store", iapmeshv1.Role_ROLE_AGGREGATOR)
	store := mesh.AddNode("store", "aggregator")
	awaitSearches(mesh, store, "kind=search")

	// The aggregator can still report searches, but the control node cannot ship their records.
	mesh.BlockInbound(store.Name, false)
	long := strings.Repeat(`\`, 125)
	large := &iapmeshv1.QueryRequest{User: long, Route: long, Text: long, SessionId: long,
		Routes: slices.Repeat([]string{long}, 8)}
	for range 100 { // each record has more than 6 KiB
		store.Records(large)
	}
	mesh.Eventually("the spool is full", func() bool {
		return !strings.Contains(mesh.In("eu-west").Metrics(), "iapmesh_audit_spool_refused_total 0")
	})

	if len(store.Records(&iapmeshv1.QueryRequest{Kind: "run"})) == 0 {
		t.Error("a search while the spool is full returned no records, want it to work")
	}

	mesh.Heal(store.Name)
	awaitSearches(mesh, store, "kind=run")
}
