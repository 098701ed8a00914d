package integration_test

import (
	"net/http"
	"testing"

	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
)

// With two control nodes, only the leader votes. The other one must be able to recover the mesh.
func TestSecondControlNodeRecoversMeshAfterRestore(t *testing.T) {
	t.Parallel()

	for name, confirm := range map[string]bool{"during the review": false, "after confirming": true} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			mesh := nodetest.Start(t, "eu-west", "us-east")
			leader, survivor := mesh.In("eu-west"), mesh.In("us-east")
			edge := mesh.AddNode("edge", "proxy")
			bob := edge.SignIn("bob@example.com")
			saved := mesh.Save("mesh.snapshot")
			mesh.Block(bob.Subject)

			mesh.AwaitRollout(&iapmeshv1.Rollout{Revision: mesh.Restore(saved).Revision})
			if confirm {
				must.Do(t, mesh.TryConfirm())
			}
			mesh.Cut(leader.Name)
			leader.Stop()

			survivor.Stop()
			_, err := survivor.Recover()
			must.Do(t, err)
			survivor.Start()
			mesh.Confirm()

			mesh.Save("after.snapshot") // saving a snapshot needs the key of every recipient group
			for _, region := range []*nodetest.Region{survivor, edge} {
				mesh.Eventually(region.Name+" signs in", func() bool {
					return region.TrySignIn("ana@example.com").StatusCode == http.StatusOK
				})
				requireSignInBlocked(t, mesh, region, "bob@example.com")
			}
		})
	}
}
