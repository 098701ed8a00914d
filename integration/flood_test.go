package integration_test

import (
	"context"
	"testing"

	"github.com/iapmesh/iapmesh/internal/fault"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
	"github.com/iapmesh/iapmesh/testkit/scenario"
)

// A user's sign-out carries proof that the session existed. A stolen proxy that repeats a call is soon
// rate-limited, because every node has to store what the proxy writes.
func TestCompromisedProxyIsRateLimitedWhenWritingReplicatedState(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west")
	edge := mesh.AddNode("edge", "proxy")
	ana := edge.SignIn("ana@example.com")
	ana.SignOut(edge)

	mesh.Eventually("the audit log has the sign-out, with the user from the session's token", func() bool {
		for _, r := range mesh.Records(&iapmeshv1.QueryRequest{Kind: "revocation"}) {
			if d := scenario.Decode(t, r).Detail; d["action"] == "revoke.session" && d["reason"] == "signed out" &&
				d["user"] == ana.Subject {
				return true
			}
		}
		return false
	})

	edge.Stop()

	accepted := 0
	err := callAs(t.Context(), edge.DataDir(),
		func(ctx context.Context, c iapmeshv1.MeshServiceClient) error {
			for ; accepted < 1000; accepted++ {
				if _, err := c.Confirm(ctx, &iapmeshv1.ConfirmRequest{}); err != nil {
					return err
				}
			}
			return nil
		})
	if !fault.Is(err, fault.Exhausted) {
		t.Errorf("after %d accepted calls: got error %v, want Exhausted", accepted, err)
	}
}
