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
		Short: "Make the mesh work again from one control node, if too many others are lost forever",
		Long: `Make the mesh work again from the control node on this machine, if so many others are lost forever that the
rest cannot elect a leader. First stop all control nodes. Never start the others again with their old data;
let them join again with empty data directories.

The node keeps everything that it knows, and becomes the only control node. All sessions end, keys are
suspended and other nodes are quarantined until you have read and confirmed the list of what comes back. The
command asks the aggregators for revocations that this node does not know.

If several control nodes are left, use the one with the highest revision (iapmesh_raft_applied_index in its
last metrics). What only another one knows is lost.`,
		Example: `  iapmesh recover --data-dir /var/lib/iapmesh
  iapmesh recover --config /etc/iapmesh/node.yaml --profile prod`,
		RunE: dir.run(c, func(ctx context.Context, config node.Config, _ []string) error {
			return recoverMesh(ctx, c, config, epoch, noAuditLog)
		}),
	}
	dir.register(cmd)
	cmd.Flags().Uint64Var(&epoch, "epoch", 0,
		"number of the new `EPOCH` (default: the next after those of this node and of your profile)")
	cmd.Flags().BoolVar(&noAuditLog, "without-audit-log", false,
		"do not ask the aggregators what was revoked: it may become valid again")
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
		return cli.Hint(err, "Use the profile of an administrator whom this node knows, and who is not revoked or expired.")
	}
	if err != nil {
		return err
	}
	c.Note("Mesh %s works again: node %s at %s is its only control node. The old state is in %s.", made.MeshID,
		made.NodeID, made.Address, made.Before)
	c.Note(`Next:
  1. Keep the other old control nodes stopped, and delete their data directories.
  2. Start this node as before: iapmesh run
  3. Read the list of what comes back, and confirm it: iapmesh get restore, then iapmesh confirm restore.
  4. Let two new control nodes join: iapmesh issue key --name control --grant control --max-uses 2`)
	made.Status.ListDigest = nil // no node has reported its denials yet
	return printStatus(c, made.Status, false)
}
