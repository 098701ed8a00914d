package hostcmd

import (
	"context"
	"path/filepath"

	"github.com/spf13/cobra"

	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/setup"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/node"
)

// NewLeaveCommand returns the command "iapmesh leave".
func NewLeaveCommand(c *cli.Context) *cobra.Command {
	var dir nodeDir
	cmd := &cobra.Command{
		Use: "leave", Short: "Let the node on this machine leave the mesh permanently",
		Long: `Let the node on this machine leave the mesh permanently. Stop the node first. You need no administrator's
profile for this.

Another node can then use its name. Sessions that it signed stay valid until they expire. The data directory
stays on the disk and still holds keys, so delete it. If you cannot log in to the machine, use "iapmesh
delete node" or "iapmesh revoke node" elsewhere.

Of two control nodes only the leader votes. If it is to leave, run "iapmesh transfer leader" before you
stop it.

The command uploads the rest of the node's audit log, and the mesh notes where this log ends. That also works
for a node that has crashed, was deleted, or has left by its key's --leave-after. If it fails, the node has
still left: the command warns, and you can repeat it.

The mesh refuses an aggregator that may have the only copy of audit records: start it again until another one
has copied them. Or an owner accepts the loss, with "iapmesh delete node --accept-loss".`,
		Example: `  iapmesh leave --data-dir /var/lib/iapmesh
  iapmesh leave --config /etc/iapmesh/node.yaml --timeout 1m`,
		RunE: dir.run(c, func(ctx context.Context, config node.Config, _ []string) error {
			if dir.file == "" {
				config.Entrance = entranceOf(c, config.DataDir, filepath.Join(setup.DefaultConfigDir, "node.yaml"))
			}
			return leaveMesh(ctx, c, config)
		}),
	}
	dir.register(cmd)
	return cmd
}

// entranceOf is the entrance in a node.yaml, if that is the file of the node with this data directory.
func entranceOf(c *cli.Context, dataDir, file string) string {
	config, err := readConfig(c, file)
	if err != nil || filepath.Clean(config.DataDir) != filepath.Clean(dataDir) {
		return ""
	}
	return config.Entrance
}

func leaveMesh(ctx context.Context, c *cli.Context, config node.Config) error {
	ctx, cancel := context.WithTimeout(ctx, c.Timeout)
	defer cancel()
	waiting := c.Await("the mesh")
	gone, err := node.Leave(ctx, config, node.Env{Logger: errorLogger(c, config)})
	waiting.Stop()
	if fault.Is(err, fault.Unavailable) && config.Entrance != "" {
		return cli.Hint(err, "If the node has HTTPS_PROXY, give this command the same. Then repeat; --timeout waits longer.")
	}
	if fault.Is(err, fault.Unavailable) {
		return cli.Hint(err, "Check that control nodes run and can be reached, then repeat; --timeout waits longer.\n"+
			"If this node uses the mesh's entrance, give its node.yaml as --config.\n"+
			"If this node was the leader of two control nodes, start it, run \"iapmesh transfer leader\", and stop it again.")
	}
	if err != nil {
		return err
	}
	if gone.Unsent > 0 {
		c.Note("warning: no aggregator has the last %s of this node. Repeat the command when an aggregator "+
			"runs, before you delete the data directory. If the control nodes run 0.3 or older, start the node once "+
			"more instead: it uploads them, and ends", phrase.Count(gone.Unsent, "audit record"))
	}
	if gone.EndUnknown {
		c.Note("warning: the mesh has not confirmed where the audit log of this node ends. Repeat the command when " +
			"the mesh has a leader. If that does not help, the spool is damaged or an old copy, or the leader runs " +
			"0.3 or older: \"iapmesh verify audit\" then names the node, and an owner can accept the unknown end")
	}
	return c.Print(gone, func(t *cli.Table) {
		if gone.Revision.IsZero() {
			t.Line("node %s (%s) has already left mesh %s", gone.Name, gone.NodeID, gone.MeshID)
			return
		}
		t.Line("node %s (%s) has left mesh %s", gone.Name, gone.NodeID, gone.MeshID)
	})
}
