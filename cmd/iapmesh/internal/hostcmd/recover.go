package hostcmd

import (
	"context"

	"github.com/spf13/cobra"

	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node"
	"github.com/iapmesh/iapmesh/node/bootstrap"
	"github.com/iapmesh/iapmesh/node/control/restore"
)

// recoverFlags holds the flags of "iapmesh recover".
type recoverFlags struct {
	epoch      uint64
	noAuditLog bool
	owner      ownerFlags
}

// NewRecoverCommand returns the command "iapmesh recover".
func NewRecoverCommand(c *cli.Context) *cobra.Command {
	var dir nodeDir
	var r recoverFlags
	cmd := &cobra.Command{
		Use:   "recover",
		Short: "Recover from permanent quorum loss using one control node",
		Long: `Rebuild the control plane from the control node on this machine. Use this for disaster recovery
when so many control nodes are permanently lost that the rest cannot elect a leader.

Stop all control nodes first. Never restart the other control nodes with their old data; rejoin them
with empty data directories.

This node keeps its state and becomes the only control node. All sessions end. Keys are suspended and
other nodes are quarantined until you review and confirm the list of what will be reactivated.
Revocations that this node accepted without quorum stay in force. The command also queries the
aggregators for revocations that this node missed.

Use the stored profile of an owner who has not been revoked. The profile may have expired, and the
command renews it. If you have no such profile, use --new-owner.

If several control nodes survive, use the node with the highest revision (iapmesh_raft_applied_index
in its last metrics). Changes that exist only on other nodes are lost.`,
		Example: `  iapmesh recover --data-dir /var/lib/iapmesh
  iapmesh recover --config /etc/iapmesh/node.yaml --profile prod
  iapmesh recover --config /etc/iapmesh/node.yaml --new-owner ana --profile-out ana.json`,
		RunE: dir.run(c, func(ctx context.Context, config node.Config, _ []string) error {
			return recoverMesh(ctx, c, config, &r)
		}),
	}
	dir.register(cmd)
	r.owner.register(cmd)
	cmd.Flags().Uint64Var(&r.epoch, "epoch", 0,
		"new `EPOCH` number (default: one above the highest known to this node or your profile)")
	cmd.Flags().BoolVar(&r.noAuditLog, "without-audit-log", false,
		"do not query the aggregators for revocations; revoked credentials may become valid again")
	return cmd
}

func recoverMesh(ctx context.Context, c *cli.Context, config node.Config, r *recoverFlags) error {
	owner, err := r.owner.owner(c)
	if err != nil {
		return err
	}

	waiting := c.Await("the mesh to be recovered")
	recovered, err := bootstrap.Recover(ctx, bootstrap.RecoverConfig{
		Config: config, Epoch: nextEpoch(c, owner.profile, r.epoch), Sign: owner.sign, NewOwner: owner.created,
		Ask: func(ctx context.Context, q restore.Question) []keyring.Denial {
			return owner.askAuditLog(ctx, c, q, r.noAuditLog)
		},
		Logger: errorLogger(c, config),
	})
	waiting.Stop()
	if err != nil {
		return owner.explain(err)
	}

	c.Note("Recovered mesh %s: node %s at %s is its only control node. The old state is in %s.", recovered.MeshID,
		recovered.NodeID, recovered.Address, recovered.Before)
	if err := owner.save(c, recovered); err != nil {
		return err
	}
	c.Note(`Next:
  1. Keep the other old control nodes stopped. Their data directories may hold audit records, so keep those.
  2. Start this node as before: iapmesh run
  3. Review and confirm what will be reactivated: iapmesh get restore, then iapmesh confirm.
  4. Add two new control nodes: iapmesh issue key --name control --grant control --max-uses 2
     Also grant any other roles that the lost nodes had.`)
	recovered.Status.ListDigest = nil // no node has reported its denials yet
	return printStatus(c, recovered.Status, false)
}
