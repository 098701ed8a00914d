package admincmd

import (
	"context"
	"strings"

	"github.com/spf13/cobra"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

func newRevokeSessionCommand(c *cli.Context) *cobra.Command {
	cmd := &cobra.Command{
		Use: "session SESSION", Short: "End a single user session",
		Long: `End one session on every host. Identify it by its ID, as "iapmesh get sessions" lists it, or by at
least the first 8 characters. A shortened ID needs a leader.`,
		Example: "  iapmesh revoke session KPPAPP4N --reason \"laptop lost\" --wait",
	}
	return newRevokeTargetCommand(c, iapmeshv1.RevokeTarget_REVOKE_TARGET_SESSION, cmd,
		func(cmd *cobra.Command, req *iapmeshv1.RevokeRequest) (bool, error) {
			if !isConsent(req) && !cmd.Flags().Changed("address") {
				req.Value = completeSessionID(cmd.Context(), c, req.Value)
			}
			return false, nil
		})
}

// completeSessionID returns the ID of the only listed session that begins with typed, in any letter case.
// Otherwise it warns and returns typed, because a session may be too new to be listed.
func completeSessionID(ctx context.Context, c *cli.Context, typed string) string {
	ctx, cancel := context.WithTimeout(ctx, consentsTimeout)
	defer cancel()
	resp, err := cli.Unary(ctx, c, iapmeshv1.SessionServiceClient.ListSessions,
		&iapmeshv1.ListSessionsRequest{Search: typed})
	if err != nil || resp.Total != uint64(len(resp.Sessions)) {
		return typed // without a leader, the revocation must go ahead
	}

	var matches []string
	for _, s := range resp.Sessions {
		if s.SessionId == typed {
			return typed
		}
		if len(typed) >= audit.ShortID && strings.HasPrefix(strings.ToUpper(s.SessionId), strings.ToUpper(typed)) {
			matches = append(matches, s.SessionId)
		}
	}
	if len(matches) == 1 {
		return matches[0]
	}

	c.Note("warning: \"iapmesh get sessions\" does not list this ID: if it is misspelled or too short, no " +
		"session ends")
	return typed
}
