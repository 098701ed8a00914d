package integration_test

import (
	"net/http"
	"testing"

	"github.com/iapmesh/iapmesh/testkit/nodetest"
)

// This is the guarantee of `revoke --wait`: a revocation is reported as in force everywhere only once every
// node refuses the user.
func TestRevocationWaitReturnsOnlyAfterEveryNodeEnforcesIt(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west", "us-east", "ap-south")
	away := mesh.Follower()
	ana := away.SignIn("ana@example.com")

	mesh.Cut(away.Name)
	mesh.OutlastSilence()
	rollout := mesh.RevokeWithoutWaiting(ana)
	everywhere := make(chan error, 1)
	go func() { everywhere <- mesh.WatchRollout(rollout, true) }()

	away.Serves(ana, http.StatusOK) // the node is cut off, so it does not know of the revocation
	mesh.AwaitRollout(rollout)      // returns, because the other nodes have the revocation and this region is silent
	select {
	case err := <-everywhere:
		t.Fatalf("WatchRollout returned while %s is cut off (error: %v), want it to keep waiting", away.Name, err)
	default:
	}

	mesh.Heal(away.Name)
	if err := <-everywhere; err != nil {
		t.Fatal(err)
	}
	for _, region := range mesh.Regions() {
		region.Serves(ana, http.StatusUnauthorized)
	}
}
