package hostcmd

import (
	"context"
	"errors"
	"strings"

	"github.com/spf13/cobra"

	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node"
)

// NewRotateSealCommand returns the command "iapmesh rotate seal".
func NewRotateSealCommand(c *cli.Context) *cobra.Command {
	var dir nodeDir
	var to []string
	cmd := &cobra.Command{
		Use:   "rotate seal",
		Short: "Re-encrypt a node's data key with new key providers or key files",
		Long: `Re-encrypt the data key that protects a node's data directory, for example to move to a KMS. The
node can keep running. Afterward, only the key providers listed with --to can unseal the directory.
Without --to, the command uses the providers in node.yaml, or else the current providers. Key files
that remain in use get a new key. If the rotation fails, the old providers still work.

When the command finishes, set "seal" in node.yaml to the same list.

Rotation does not help if an attacker has both the old key and a copy of the old data directory. In
that case, revoke the node and join a new node with an empty data directory.`,
		Example: `  iapmesh rotate seal --config /etc/iapmesh/node.yaml
  iapmesh rotate seal --config /etc/iapmesh/node.yaml --to 'awskms://alias/iapmesh?region=eu-west-1' --to file:///mnt/recovery/seal.key`,
		RunE: dir.run(c, func(ctx context.Context, config node.Config, _ []string) error {
			return rotateSeal(ctx, c, config, to)
		}),
	}
	dir.register(cmd)
	cmd.Flags().StringArrayVar(&to, "to", nil,
		"key provider `URL`: file://, awskms://, gcpkms://, azurekeyvault://, hashivault://; may be repeated")
	return cmd
}

func rotateSeal(ctx context.Context, c *cli.Context, config node.Config, to []string) error {
	for _, raw := range to {
		if strings.HasPrefix(raw, "base64key:") { // other users can see command-line arguments
			return cli.Usagef(
				"--to base64key://…: other users could read the key on the command line; set it under \"seal\" in " +
					"node.yaml and omit --to")
		}
	}

	r, err := node.SealedDirectory(config.DataDir, config.Seal, c.Timeout).Rotate(ctx, to)
	if r == nil {
		if fault.Is(err, fault.Unavailable) {
			return cli.Hint(err,
				"All key providers must be reachable. The old providers still work. Try again, or increase --timeout.")
		}
		return err
	}

	return errors.Join(c.Print(r, func(t *cli.Table) {
		for _, list := range []struct {
			what  string
			items []string
		}{{"opened by:", r.Wraps}, {"no longer opened by:", r.Dropped}, {"new key in:", r.Replaced},
			{"removed:", r.Removed}, {"no longer needed here:", r.Left}} {
			for _, item := range list.items {
				t.Line("%s %s", list.what, item)
			}
		}
	}), err)
}
