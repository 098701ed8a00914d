package integration_test

import (
	"context"
	"testing"

	"github.com/iapmesh/iapmesh/internal/rpc"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
)

func TestLaterOwnerCanDeleteAResourceAfterARestore(t *testing.T) {
	t.Parallel()
	for name, restore := range map[string]func(*nodetest.Mesh, nodetest.Snapshot){
		"running mesh": func(mesh *nodetest.Mesh, s nodetest.Snapshot) { mesh.Restore(s) },
		"new mesh": func(mesh *nodetest.Mesh, s nodetest.Snapshot) {
			control := mesh.In("eu-west")
			control.Stop()
			control.Rebootstrap(s)
			control.Start()
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			mesh := nodetest.Start(t, "eu-west")
			config := iapmeshv1.NewConfigServiceClient(
				rpc.Conn(func(_ context.Context, f rpc.Func) error { return mesh.Try(f) }))
			own := func(owner string) {
				must.Get(config.Apply(t.Context(), &iapmeshv1.ApplyRequest{Owners: map[string]string{"Zone/z": owner},
					Resources: []*iapmeshv1.Resource{{Kind: "Zone", Name: "z", Spec: []byte(`{"kind":"Zone","name":"z"}`)}}}))
			}
			own("earlier")
			saved := mesh.Save("mesh.snapshot")
			own("later")

			restore(mesh, saved)
			mesh.Eventually("the restore is confirmed", func() bool { return mesh.TryConfirm() == nil })

			resp, err := config.DeleteResource(t.Context(),
				&iapmeshv1.DeleteResourceRequest{Kind: "Zone", Name: "z", Owner: new("later")})
			if err != nil || resp.Kept {
				t.Errorf("DeleteResource by the later owner = %v, %v; want the resource deleted", resp, err)
			}
		})
	}
}
