package integration_test

import (
	"testing"

	"github.com/iapmesh/iapmesh/node"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
)

func TestNearlyFullDiskWarnsUntilSpaceIsFreed(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west")
	home := mesh.In("eu-west")
	home.Stop()
	home.ShowDiskAsFilled(99)

	home.Start()
	awaitWarnings(t, mesh, "disk on eu-west-1, the disk holding "+home.DataDir()+" is nearly full: 100.0 MiB of")

	home.ShowDiskAsFilled(50)
	awaitWarnings(t, mesh)
}

func TestNodeWithoutGossipWarnsUntilGossipIsEnabled(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west")
	second := mesh.AddNodeWith("second", nodetest.NodeOptions{Region: "eu-west"})

	restartWith := func(gossip string) {
		second.Stop()
		second.Configure(func(c *node.Config) { c.Listen.Gossip = gossip })
		second.Start()
	}

	address := second.Config().Listen.Gossip
	restartWith("")
	awaitWarnings(t, mesh, "gossip in region eu-west, gossip is disabled on second-1")

	restartWith(address)
	awaitWarnings(t, mesh)
}
