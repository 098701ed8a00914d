package admincmd

import (
	"errors"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/feature"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// NewEnableFeatureCommand returns the command "iapmesh enable feature".
func NewEnableFeatureCommand(c *cli.Context) *cobra.Command {
	req, yes := &iapmeshv1.EnableFeatureRequest{}, false
	cmd := c.AddChangeFlags(&cobra.Command{
		Use: "enable feature FEATURE", Short: "Enable a feature after an upgrade (prevents rollback)",
		Long: `Enable a feature in a mesh created by an older release. New meshes have these features by
default. Requires the owner role, and every trusted node must already be upgraded.

You cannot roll back afterward: nodes running the previous release can no longer start or join. The
command asks for confirmation first.

Features, with the release that introduced them:

  audit-store    0.3. Aggregators compress, index and replicate the audit log. The existing log is
                 converted in the background and remains searchable.
  former-nodes   0.4. Only control nodes and aggregators keep records of proxies that left more than
                 a day ago.
  member-keys    0.4. When a node joins, recipient group keys are sent only to that node. Without
                 this feature, a mesh is limited to about 4,900 nodes.`,
		Example:   "  iapmesh enable feature audit-store\n  iapmesh enable feature audit-store --yes --wait",
		ValidArgs: feature.All().Explicit(),
		RunE: func(cmd *cobra.Command, args []string) error {
			req.Name = args[0]
			if err := feature.All().CheckExplicit(req.Name); err != nil {
				return cli.Usage(err)
			}

			if !yes {
				status, err := c.StatusSummary(cmd.Context())
				if err != nil {
					return err
				}
				if err := confirmFeature(c, status, req.Name, c.Prompter(cmd.Context())); err != nil {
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
			if fault.CodeOf(err) == diag.ErrorUnimplemented {
				return cli.Hint(err, "A control node is too old for this: upgrade all nodes first.")
			}
			return err
		},
	}, &req.Reason)

	cmd.Flags().BoolVar(&yes, "yes", false, "skip the confirmation prompt")
	return cmd
}

// confirmFeature asks the user whether to enable a feature, unless the mesh already uses it. ask is nil if
// there is no terminal.
func confirmFeature(
	c *cli.Context, status *iapmeshv1.Status, name string, ask func(string, bool) (string, error),
) error {
	if slices.Contains(status.Compatibility.GetFeaturesInUse(), name) {
		return nil
	}

	const consequence = "You cannot undo this: nodes running the previous release can no longer start or join."
	if ask == nil {
		return cli.Hint(errors.New("feature "+name+" was not enabled: confirmation is required"),
			"%s To confirm, rerun the command with --yes.", consequence)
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

// enableAdvice returns the tip that status prints for a feature that an owner can enable. The tip is not a
// warning.
func enableAdvice(name string) string {
	benefit := "a new feature is available"
	if name == feature.AuditStore {
		benefit = "the audit log can be compressed, indexed and replicated"
	}
	if name == feature.FormerNodes {
		benefit = "proxies can drop records of nodes that left long ago"
	}
	if name == feature.MemberKeys {
		benefit = "joins can generate less traffic, and the mesh can grow beyond 4,900 nodes"
	}
	return "tip: " + benefit + " (iapmesh enable feature " + name + ")"
}
