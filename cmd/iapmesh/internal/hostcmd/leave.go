package hostcmd

import (
	"context"
	"path/filepath"
	"strings"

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
	var acceptLoss bool
	cmd := &cobra.Command{
		Use: "leave", Short: "Permanently remove this machine's node from the mesh",
		Long: `Decommission the node on this machine. Stop the node first. No administrator profile is
required. If you cannot log in to the machine, use "iapmesh delete node" or "iapmesh revoke node".

The node's name can then be reused, and sessions it signed remain valid until they expire. Delete the
data directory afterward, because it still contains keys.

In a mesh with two control nodes, only the leader votes. To remove the leader, run
"iapmesh transfer leader" before you stop it.

The command first uploads the rest of the node's audit log, and the mesh records where the log ends.
This works even if the node crashed, was deleted, or was removed by its key's --leave-after.

The command fails, and the node stays in the mesh, while the node may have the only copy of audit
records. For unsent records, try again when an aggregator is running. For an aggregator, restart it
and wait for another aggregator to copy its records. To give up the records, add --accept-loss.`,
		Example: `  iapmesh leave --data-dir /var/lib/iapmesh
  iapmesh leave --config /etc/iapmesh/node.yaml --timeout 1m`,
		RunE: dir.run(c, func(ctx context.Context, config node.Config, _ []string) error {
			if dir.file == "" {
				config.Entrance = entranceOf(c, config.DataDir, filepath.Join(setup.DefaultConfigDir, "node.yaml"))
			}
			return leaveMesh(ctx, c, config, acceptLoss)
		}),
	}
	dir.register(cmd)
	cmd.Flags().BoolVar(&acceptLoss, "accept-loss", false,
		"leave even if the node has the only copy of audit records")
	return cmd
}

// entranceOf returns the tunnel endpoint (entrance) set in a node.yaml, or "" if the file does not belong to
// the node with this data directory.
func entranceOf(c *cli.Context, dataDir, file string) string {
	config, err := readConfig(c, file)
	if err != nil || filepath.Clean(config.DataDir) != filepath.Clean(dataDir) {
		return ""
	}
	return config.Entrance
}

func leaveMesh(ctx context.Context, c *cli.Context, config node.Config, acceptLoss bool) error {
	ctx, cancel := context.WithTimeout(ctx, c.Timeout)
	defer cancel()
	waiting := c.Await("the mesh")
	gone, err := node.Leave(ctx, config, node.Env{Logger: errorLogger(c, config)}, acceptLoss)
	waiting.Stop()

	if fault.Is(err, fault.Unavailable) && config.Entrance != "" {
		return cli.Hint(err, "If the node uses HTTPS_PROXY, set the same value for this command. Then try "+
			"again, or increase --timeout.")
	}
	if fault.Is(err, fault.Unavailable) {
		return cli.Hint(err, "Check that the control nodes are running and reachable, then try again or "+
			"increase --timeout.\nIf this node uses the tunnel endpoint (entrance), pass its node.yaml with "+
			"--config.\nIf this node was the leader of two control nodes, start it, run \"iapmesh transfer "+
			"leader\", and stop it again.")
	}
	if err != nil {
		return err
	}

	if gone.Unsent > 0 {
		c.Note("warning: no aggregator has the last %s from this node. To save them, rerun the command while "+
			"an aggregator is running, before you delete the data directory",
			phrase.Count(gone.Unsent, "audit record"))
	}
	if gone.EndUnknown {
		c.Note("warning: the mesh has not confirmed where this node's audit log ends. Rerun the command when " +
			"the mesh has a leader. If that does not help, the spool is damaged or outdated: " +
			"\"iapmesh verify audit\" then reports the node, and an owner can accept the unknown end")
	}
	for line := range strings.Lines(gone.ExportWarnings) {
		c.Note("warning: %s", strings.TrimSpace(line))
	}

	return c.Print(gone, func(t *cli.Table) {
		if gone.Revision.IsZero() {
			t.Line("node %s (%s) has already left mesh %s", gone.Name, gone.NodeID, gone.MeshID)
			return
		}
		t.Line("node %s (%s) has left mesh %s", gone.Name, gone.NodeID, gone.MeshID)
	})
}
