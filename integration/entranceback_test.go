package integration_test

import (
	"net/http"
	"testing"

	"github.com/iapmesh/iapmesh/testkit/nodetest"
	"github.com/iapmesh/iapmesh/testkit/scenario"
)

func TestSiteReconnectsToRestoredMeshThroughEntrance(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west")
	eu := mesh.In("eu-west")
	name := eu.Config().Listen.Proxy
	mesh.Apply(scenario.WithEntrance(mesh, name))
	mesh.AddNodeWith("plant", nodetest.NodeOptions{DialOut: true, Entrance: name})

	saved := mesh.Save("mesh.snapshot")
	eu.Stop()
	eu.Rebootstrap(saved)
	eu.Start()
	mesh.Confirm() // waits until the site has reported its denials

	mesh.Eventually("the site serves requests again", func() bool { return eu.TrySignIn("ana@example.com").StatusCode == http.StatusOK })
}
