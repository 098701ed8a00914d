package admincmd

import (
	"context"
	"errors"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/internal/feature"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// NewEnableFeatureCommand returns the command "iapmesh enable feature".
func NewEnableFeatureCommand(c *cli.Context) *cobra.Command {
	req, yes := &iapmeshv1.EnableFeatureRequest{}, false
	cmd := c.AddChangeFlags(&cobra.Command{
		Use: "enable feature FEATURE", Short: "Begin to use a feature, which ends the way back to the previous release",
		Long: `Begin to use a feature that a new mesh has from its start. Only an owner can do this, and only when every
trusted node has been upgraded. You cannot undo it: nodes of the previous release can then neither start nor
join. The command asks before it changes anything.

These are the features, each with the release that added it:

  audit-store    0.3. Aggregators compress and index the audit log, and copy it from each other. They
                 convert the existing log in the background. You can search it meanwhile.
  former-nodes   0.4. Only control nodes and aggregators keep the records of proxies that left more than a
                 day ago.
  member-keys    0.4. A join sends the keys of recipient groups only to the new node. Without it, about
                 4,900 nodes can join.`,
		Example:   "  iapmesh enable feature audit-store\n  iapmesh enable feature audit-store --yes --wait",
		ValidArgs: feature.All().Explicit(),
		RunE: func(cmd *cobra.Command, args []string) error {
			req.Name = args[0]
			if err := feature.All().CheckExplicit(req.Name); err != nil {
				return cli.Usage(err)
			}
			if !yes {
				if err := confirmFeature(cmd.Context(), c, req.Name, c.Prompter(cmd.Context())); err != nil {
					return err
				}
			}
			err := cli.Change(cmd.Context(), c, iapmeshv1.FeatureServiceClient.EnableFeature, req,
				func(t *cli.Table, resp *iapmeshv1.EnableFeatureResponse) {
					if resp.Changed {
						t.Line("the mesh now uses feature %s", req.Name)
					} else {
						t.Line("the mesh already uses feature %s", req.Name)
					}
				})
			if err != nil && strings.Contains(err.Error(), "unknown service") {
				return cli.Hint(err, "A control node is too old for this: upgrade all nodes first.")
			}
			return err
		},
	}, &req.Reason)
	cmd.Flags().BoolVar(&yes, "yes", false, "do not ask for confirmation")
	return cmd
}

// confirmFeature asks whether the mesh shall use a feature, unless it does already. ask is nil without a
// terminal.
func confirmFeature(ctx context.Context, c *cli.Context, name string, ask func(string, bool) (string, error)) error {
	status, err := c.StatusSummary(ctx)
	if err != nil || slices.Contains(status.Compatibility.GetFeaturesInUse(), name) {
		return err
	}
	const consequence = "You cannot undo this: nodes of the previous release can then neither start nor join."
	if ask == nil {
		return cli.Hint(errors.New("feature "+name+" is not enabled: it needs your confirmation"),
			"%s To confirm, repeat the command with --yes.", consequence)
	}
	c.Note("%s", consequence)
	answer, err := ask("Enable feature "+name+" in "+status.TrustDomain+"? Type yes: ", false)
	if err != nil && !errors.Is(err, cli.ErrNoAnswer) {
		return err
	}
	if !strings.EqualFold(strings.TrimSpace(answer), "yes") {
		return cli.ErrDeclined
	}
	return nil
}

// enableAdvice is what status suggests for a feature that an owner can enable. It is no warning.
func enableAdvice(name string) string {
	benefit := "a new feature is available"
	if name == feature.AuditStore {
		benefit = "the audit log can be smaller, faster to search, and kept in two copies"
	}
	if name == feature.FormerNodes {
		benefit = "proxies can forget the nodes that left long ago"
	}
	if name == feature.MemberKeys {
		benefit = "a join can send less to the other nodes, and more than 4,900 nodes can join"
	}
	return "tip: " + benefit + " (iapmesh enable feature " + name + ")"
}
