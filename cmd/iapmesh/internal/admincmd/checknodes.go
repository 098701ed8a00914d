package admincmd

import (
	"context"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/node/checks/disruption"
)

// NewCheckNodesCommand returns the command "iapmesh check nodes".
func NewCheckNodesCommand(c *cli.Context) *cobra.Command {
	var plan disruption.Plan
	cmd := &cobra.Command{
		Use: "check nodes {--stop NODES | --erase NODES}", Short: "Check whether nodes may stop, or be erased, now",
		Long: `Check whether the mesh can do without some nodes now, before you restart, resize or replace their
machines. The command changes nothing. It exits with status 1, and says how to proceed safely, if:

  - the other control nodes could not elect a leader, counting nodes that are down and cut links,
  - a region with several proxies, or all users, would be left without a proxy, or
  - an erased node may have the only copy of audit records.

The only control node, and a region's only proxy, may stop, because waiting would not help. Without a
leader, only a node that is down may stop. A fault shows only after about 20 seconds. The Terraform
module "hosts" runs this check for you.`,
		Example: `  iapmesh check nodes --stop eu-1 && ssh eu-1 reboot
  iapmesh check nodes --erase log-1,proxy-3 -o json`,
		RunE: func(cmd *cobra.Command, _ []string) error {
			plan = disruption.Plan{Stop: distinctNames(plan.Stop), Erase: distinctNames(plan.Erase)}
			if len(plan.Stop)+len(plan.Erase) == 0 {
				return cli.Usagef("name the nodes with --stop or --erase")
			}
			return checkNodes(cmd.Context(), c, plan)
		},
	}

	cmd.Flags().StringSliceVar(&plan.Stop, "stop", nil, "`NODES` that stop and return with their data, by name or ID")
	cmd.Flags().StringSliceVar(&plan.Erase, "erase", nil, "`NODES` whose disks are erased, by name or ID")
	return cmd
}

// distinctNames cleans up a list such as "eu-1, us-1,".
func distinctNames(list []string) []string {
	names := strings.Fields(strings.Join(list, " "))
	slices.Sort(names)
	return slices.Compact(names)
}

// nodeCheck is the JSON output of "iapmesh check nodes".
type nodeCheck struct {
	Safe       bool                   `json:"safe"`
	Objections []disruption.Objection `json:"objections"`
}

func checkNodes(ctx context.Context, c *cli.Context, plan disruption.Plan) error {
	objections, err := askAboutDisruption(ctx, c, plan)
	if err != nil {
		return err
	}

	result := nodeCheck{Safe: len(objections) == 0, Objections: append([]disruption.Objection{}, objections...)}
	err = c.Print(result, func(t *cli.Table) {
		for _, o := range objections {
			t.Line("%s", o.Text)
		}
		if result.Safe && len(plan.Stop) > 0 {
			t.Line("%s may stop now", strings.Join(plan.Stop, ", "))
		}
		if result.Safe && len(plan.Erase) > 0 {
			t.Line("%s may be erased now", strings.Join(plan.Erase, ", "))
		}
	})

	if err == nil && !result.Safe {
		return cli.ErrReported
	}
	return err
}

func askAboutDisruption(ctx context.Context, c *cli.Context, plan disruption.Plan) ([]disruption.Objection, error) {
	client, err := c.Connect()
	if err != nil {
		return nil, err
	}

	ctx, cancel := context.WithTimeout(ctx, c.Timeout)
	defer cancel()
	waiting := c.Await("the mesh")
	defer waiting.Stop()
	client.Waiting = waiting.SetCause

	return disruption.Ask(ctx, client, plan)
}
