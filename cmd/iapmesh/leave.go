package main

import (
	"context"

	"github.com/spf13/cobra"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/phrase"
	"github.com/iapmesh/iapmesh/node"
)

func newLeaveCommand(c *cli) *cobra.Command {
	var dir nodeDir
	cmd := &cobra.Command{
		Use: "leave", Short: "Let the node on this machine leave the mesh permanently",
		Long: `Let the node on this machine leave the mesh permanently. Stop the node first. You need no administrator's
profile for this.

Another node can then use its name. Sessions that it signed stay valid until they expire. The data directory
stays on the disk and still holds keys, so delete it. If you cannot log in to the machine, use "iapmesh
delete node" or "iapmesh node revoke" elsewhere.

Of two control nodes only the leader votes. If it is to leave, run "iapmesh control transfer" before you
stop it.

The mesh notes where the node's audit log ends. It refuses an aggregator that may have the only copy of audit
records: start it again until another one has copied them. Or an owner accepts the loss, with "iapmesh delete
node --accept-loss".`,
		Example: `  iapmesh leave --data-dir /var/lib/iapmesh
  iapmesh leave --config /etc/iapmesh/node.yaml --timeout 1m`,
		RunE: dir.run(c, func(ctx context.Context, config node.Config, _ []string) error {
			return c.leave(ctx, config)
		}),
	}
	dir.register(cmd)
	return cmd
}

func (c *cli) leave(ctx context.Context, config node.Config) error {
	ctx, cancel := context.WithTimeout(ctx, c.timeout)
	defer cancel()
	waiting := c.await("the mesh")
	gone, err := node.Leave(ctx, config, node.Env{})
	waiting.stop()
	if fault.Is(err, fault.Unavailable) {
		return hint(err, "Check that control nodes run and can be reached, then repeat; --timeout waits longer.\n"+
			"If this node was the leader of two control nodes, start it, run \"iapmesh control transfer\", and stop it again.")
	}
	if err != nil {
		return err
	}
	if gone.Unsent > 0 {
		c.note("warning: no aggregator has the last %s of this node. Start the node once more before you delete "+
			"its data directory: it uploads them, and ends", phrase.Count(gone.Unsent, "audit record"))
	}
	return c.print(gone, func(t *table) {
		if gone.Revision.IsZero() {
			t.line("node %s (%s) has already left mesh %s", gone.Name, gone.NodeID, gone.MeshID)
			return
		}
		t.line("node %s (%s) has left mesh %s", gone.Name, gone.NodeID, gone.MeshID)
	})
}
