package integration_test

import (
	"context"
	"slices"
	"testing"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/cluster/profile"
	"github.com/iapmesh/iapmesh/internal/rpc"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
)

func TestAuditRecordOfChangeSurvivesLossOfLeader(t *testing.T) {
	t.Parallel()
	m := nodetest.Start(t, "eu-west", "us-east", "ap-south")
	m.AwaitVoters()
	aggregator := m.In("eu-west")
	aggregator.Stop()

	client, err := m.Profile().Dial()
	if err != nil {
		t.Fatal(err)
	}
	defer client.Close()
	client.Patience = nodetest.Patience
	config := profile.ServiceClient[iapmeshv1.ConfigServiceClient](
		rpc.Conn(func(ctx context.Context, f rpc.Func) error { return client.Call(ctx, f) }))

	m.Eventually("the secret is set", func() bool {
		_, err := config.SetSecret(t.Context(), &iapmeshv1.SetSecretRequest{Name: "last-words", Value: []byte("x")})
		return err == nil
	})

	m.Leader().Stop() // the leader never returns, and no aggregator has its spooled records
	aggregator.Start()
	aggregator.AwaitReady()

	m.Eventually("the next leader has written the audit record of the change", func() bool {
		return slices.ContainsFunc(aggregator.Records(&iapmeshv1.QueryRequest{}),
			func(r *iapmeshv1.QueryResponse) bool {
				record, err := audit.Decode(r.Record)
				return err == nil && record.Detail["action"] == "secret.set" && record.Detail["name"] == "last-words"
			})
	})
}
