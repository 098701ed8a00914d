package hostcmd

import (
	"context"

	"github.com/spf13/cobra"

	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/internal/backup"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node"
	"github.com/iapmesh/iapmesh/node/bootstrap"
	"github.com/iapmesh/iapmesh/node/control/restore"
)

// NewRecoverCommand returns the command "iapmesh recover".
func NewRecoverCommand(c *cli.Context) *cobra.Command {
	var dir nodeDir
	var epoch uint64
	var noAuditLog bool
	cmd := &cobra.Command{
		Use:   "recover",
		Short: "Recover from permanent quorum loss using one control node",
		Long: `Rebuild the control plane from the control node on this machine. Use this for disaster recovery
when so many control nodes are permanently lost that the rest cannot elect a leader.

Stop all control nodes first. Never restart the other control nodes with their old data; rejoin them
with empty data directories.

This node keeps its state and becomes the only control node. All sessions end. Keys are suspended and
other nodes are quarantined until you review and confirm the list of what will be reactivated. The
command also queries the aggregators for revocations that this node missed.

If several control nodes survive, use the node with the highest revision (iapmesh_raft_applied_index
in its last metrics). Changes that exist only on other nodes are lost.`,
		Example: `  iapmesh recover --data-dir /var/lib/iapmesh
  iapmesh recover --config /etc/iapmesh/node.yaml --profile prod`,
		RunE: dir.run(c, func(ctx context.Context, config node.Config, _ []string) error {
			return recoverMesh(ctx, c, config, epoch, noAuditLog)
		}),
	}
	dir.register(cmd)
	cmd.Flags().Uint64Var(&epoch, "epoch", 0,
		"new `EPOCH` number (default: one above the highest known to this node or your profile)")
	cmd.Flags().BoolVar(&noAuditLog, "without-audit-log", false,
		"do not query the aggregators for revocations; revoked credentials may become valid again")
	return cmd
}

func recoverMesh(ctx context.Context, c *cli.Context, config node.Config, epoch uint64, noAuditLog bool) error {
	p, err := c.LoadProfile()
	if err != nil {
		return err
	}
	waiting := c.Await("the mesh to be recovered")
	made, err := bootstrap.Recover(ctx, bootstrap.RecoverConfig{
		Config: config, Epoch: nextEpoch(c, p, epoch),
		Sign: func(s *keyring.RestorationStatement) ([]byte, error) { return backup.Sign(p, s) },
		Ask: func(ctx context.Context, q restore.Question) []keyring.Denial {
			return reportedDenials(ctx, c, q, noAuditLog)
		},
		Logger: errorLogger(c, config),
	})
	waiting.Stop()
	if err == nil && p.Revoked != nil {
		p.ForgetRevoked()
		c.KeepRevoked(p, p.Revoked)
	}
	if fault.Is(err, fault.Denied) {
		return cli.Hint(err, "Use an administrator profile that this node knows and that is not "+
			"revoked or expired.")
	}
	if err != nil {
		return err
	}
	c.Note("Recovered mesh %s: node %s at %s is its only control node. The old state is in %s.", made.MeshID,
		made.NodeID, made.Address, made.Before)
	c.Note(`Next:
  1. Keep the other old control nodes stopped, and delete their data directories.
  2. Start this node as before: iapmesh run
  3. Review and confirm what will be reactivated: iapmesh get restore, then iapmesh confirm restore.
  4. Add two new control nodes: iapmesh issue key --name control --grant control --max-uses 2`)
	made.Status.ListDigest = nil // no node has reported its denials yet
	return printStatus(c, made.Status, false)
}
