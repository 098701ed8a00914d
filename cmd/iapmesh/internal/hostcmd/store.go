package hostcmd

import (
	"context"

	"github.com/spf13/cobra"

	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/node"
	"github.com/iapmesh/iapmesh/node/bootstrap"
)

// NewMigrateStoreCommand returns the command "iapmesh migrate store".
func NewMigrateStoreCommand(c *cli.Context) *cobra.Command {
	var file string
	var cancel bool
	cmd := &cobra.Command{
		Use: "migrate store --config FILE", Short: "Move the mesh from embedded Raft to etcd, or back",
		Long: `Move the mesh's replicated state to the engine that a new node.yaml names. Run this on a control node, while
the mesh runs.

The command first ends all changes to the mesh, then copies the last state and who is signed in, and verifies
the copy. Secrets stay encrypted for the same recipients. Users are served all the time, but nothing can be
changed or revoked, and no node can join, until you restart the control nodes with the new node.yaml. Routes
with max_staleness refuse users when that time has passed, so restart soon.

If the command fails, repeat it, or let the mesh stay with its engine: --cancel.`,
		Example: `  iapmesh migrate store --config /etc/iapmesh/node.yaml
  iapmesh migrate store --config /etc/iapmesh/node.yaml --cancel`,
		RunE: func(cmd *cobra.Command, _ []string) error {
			config, err := readConfig(c, file)
			if err != nil {
				return err
			}
			return migrateStore(cmd.Context(), c, config, cancel)
		},
	}
	cmd.Flags().StringVar(&file, "config", "",
		"this control node's new node.yaml `FILE`, which names the new engine")
	cmd.Flags().BoolVar(&cancel, "cancel", false,
		"take changes again; only before a control node was restarted with the new engine")
	return cmd
}

func migrateStore(ctx context.Context, c *cli.Context, config node.Config, cancel bool) error {
	client, err := c.Connect()
	if err != nil {
		return err
	}
	waiting := c.Await("the mesh to move")
	made, err := bootstrap.Migrate(ctx, bootstrap.MigrateConfig{
		Config: config, Client: client, Cancel: cancel,
		Logger: errorLogger(c, config),
	})
	waiting.Stop()
	if err != nil {
		return err
	}
	if cancel {
		c.Note("The mesh stays with its engine, and takes changes again.")
		return nil
	}
	if made.SignInsLeft {
		c.Note("warning: a control node is too old to hand over who is signed in. Users will have to sign in again " +
			"when their session is next renewed.")
	}
	c.Note("Copied and verified %d records. The mesh continues in epoch %d.\n"+
		"Next: restart every control node with the new node.yaml, this one first. \"iapmesh status -o wide\" then names "+
		"the new engine.", made.Records, made.Epoch)
	return nil
}
