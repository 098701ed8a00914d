package admincmd

import (
	"context"

	"github.com/spf13/cobra"

	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/internal/fault"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// NewTransferLeaderCommand returns the command "iapmesh transfer leader".
func NewTransferLeaderCommand(c *cli.Context) *cobra.Command {
	return &cobra.Command{
		Use: "transfer leader [NODE]", Short: "Transfer leadership to another control node",
		Long: `Transfer leadership to the named control node, or to the most up-to-date one if you omit the
name. User traffic is not affected. Use this planned failover before you shut down, quarantine,
delete or revoke the current leader.

In a mesh with two control nodes, only the leader votes, so the vote moves to the new leader too.`,
		Example: "  iapmesh transfer leader\n  iapmesh transfer leader ctl-us-1",
		RunE: func(cmd *cobra.Command, args []string) error {
			to := ""
			if len(args) == 1 {
				to = args[0]
			}
			return transferLeadership(cmd.Context(), c, to)
		},
	}
}

func transferLeadership(ctx context.Context, c *cli.Context, to string) error {
	before, err := c.StatusSummary(ctx)
	if err != nil {
		return err
	}

	req := &iapmeshv1.TransferLeadershipRequest{To: to, From: before.Leader}
	resp, err := cli.Unary(ctx, c, iapmeshv1.ControlServiceClient.TransferLeadership, req)
	if fault.Is(err, fault.NotFound) || fault.Is(err, fault.Conflict) {
		return cli.Hint(err, "To see which control nodes can vote: iapmesh status")
	}
	if err != nil {
		return err
	}

	return c.Print(resp, func(t *cli.Table) {
		name := func(id string) string {
			if n := cli.FindNode(before, id); n != nil {
				return n.Node.Name + " (" + n.Node.Region + ")"
			}
			return id
		}
		if resp.Leader == resp.From {
			t.Line("%s is already the leader", name(resp.Leader))
			return
		}
		t.Line("%s is now the leader, instead of %s", name(resp.Leader), name(resp.From))
	})
}
