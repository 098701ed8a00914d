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
		Short: "Encrypt the data key of a data directory for other key providers, or with new key files",
		Long: `Encrypt the data key of a data directory again, while the node runs. Only the key providers that you give with
--to can open it afterwards; without --to, those of node.yaml, or else the present ones. A key file that is
still used gets a new key. If something fails, the old key providers still work.

Then write the same list into "seal" in node.yaml. If a thief has both a copy of the old data directory and
the old key, this does not help: revoke the node, and let a new one join with an empty data directory.`,
		Example: `  iapmesh rotate seal --config /etc/iapmesh/node.yaml
  iapmesh rotate seal --config /etc/iapmesh/node.yaml --to 'awskms://alias/iapmesh?region=eu-west-1' --to file:///mnt/recovery/seal.key`,
		RunE: dir.run(c, func(ctx context.Context, config node.Config, _ []string) error {
			return rotateSeal(ctx, c, config, to)
		}),
	}
	dir.register(cmd)
	cmd.Flags().StringArrayVar(&to, "to", nil,
		"`URL` of a key provider: file://, awskms://, gcpkms://, azurekeyvault://, hashivault://; may be repeated")
	return cmd
}

func rotateSeal(ctx context.Context, c *cli.Context, config node.Config, to []string) error {
	for _, raw := range to {
		if strings.HasPrefix(raw, "base64key:") { // arguments are for all to see
			return cli.Usagef(
				"--to base64key://…: others could read the key on the command line; write it into \"seal\" of node.yaml, and " +
					"omit --to")
		}
	}
	r, err := node.SealedDirectory(config.DataDir, config.Seal, c.Timeout).Rotate(ctx, to)
	if r == nil {
		if fault.Is(err, fault.Unavailable) {
			return cli.Hint(err,
				"All key providers must answer for this. The old ones still work. Repeat the command; --timeout waits longer.")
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
