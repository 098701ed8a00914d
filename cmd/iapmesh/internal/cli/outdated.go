package cli

import (
	"context"
	"fmt"
	"slices"

	"github.com/spf13/cobra"

	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// OutdatedFlag is the name of the flag that lets a change quarantine outdated proxies.
const OutdatedFlag = "quarantine-outdated"

// outdatedFlag adds --quarantine-outdated to a command that makes a change. The flag is hidden because few
// changes require a new feature. The error message mentions it when it applies.
func (c *Context) outdatedFlag(cmd *cobra.Command) {
	cmd.Flags().BoolVar(&c.mayQuarantine, OutdatedFlag, false,
		"quarantine any proxies that are too old for this change, instead of failing")
	cmd.Flags().Lookup(OutdatedFlag).Hidden = true
}

// quarantineOutdated quarantines the outdated proxies that caused a change to be refused, if
// --quarantine-outdated is set. Otherwise it returns the refusal.
func (c *Context) quarantineOutdated(ctx context.Context, nodes []string, refusal error) error {
	if !c.mayQuarantine {
		return Hint(refusal, "Nothing was changed. To quarantine these proxies and make the change, rerun the command with --%s. "+
			"Users who signed in through them will have to sign in again.", OutdatedFlag)
	}

	for _, id := range nodes {
		if slices.Contains(c.quarantined, id) { // the node was released again, so stop instead of looping
			return refusal
		}
		resp, err := UnaryOnce(ctx, c, iapmeshv1.NodeServiceClient.QuarantineNode, &iapmeshv1.QuarantineNodeRequest{
			Node: id, Reason: "it lacks a feature that a change uses: upgrade iapmesh on it, then release it"})
		if err != nil {
			return fmt.Errorf("the change was not made: %w", err)
		}

		c.quarantined = append(c.quarantined, id)
		c.Note("quarantined node %s. Upgrade it, then: iapmesh quarantine node %[1]s --undo --reason upgraded",
			resp.GetNode().GetName())
	}
	return nil
}
