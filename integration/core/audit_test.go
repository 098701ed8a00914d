package core_test

import (
	"net/http"
	"slices"
	"testing"

	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
	"github.com/iapmesh/iapmesh/testkit/scenario"
)

func TestAuditLogOfProxyHasEveryDecisionAndVerifies(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west")
	edge := mesh.AddNode("edge", "proxy")

	ana := edge.SignIn("ana@example.com")
	for range 3 {
		edge.Serves(ana, http.StatusOK)
	}

	mesh.Eventually("the aggregator has a record of each request", func() bool {
		recorded := map[string]bool{}
		for _, r := range mesh.Records(&iapmeshv1.QueryRequest{User: ana.Subject, Kind: "decision"}) {
			recorded[scenario.Decode(t, r).RequestID] = true
		}

		missing := func(a nodetest.Answer) bool { return a.Status == http.StatusOK && !recorded[a.Request] }
		return len(recorded) >= 3 && !slices.ContainsFunc(ana.Answers(edge), missing)
	})

	mesh.Eventually("the log verifies to its end", func() bool {
		proof := scenario.ProveLog(t, mesh, edge.NodeID())
		return proof.Complete && len(proof.Runs) == 1 && proof.Runs[0].Proved >= 3
	})
}
