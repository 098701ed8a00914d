package admincmd

import (
	"context"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/resource"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// NewDeleteCommand returns the command "iapmesh delete".
func NewDeleteCommand(c *cli.Context) *cobra.Command {
	node := &iapmeshv1.RemoveNodeRequest{}
	cmd := c.AddChangeFlags(&cobra.Command{
		Use:   "delete TYPE NAME...",
		Short: "Delete a resource of the configuration, a revocation, a connection, or a node that is gone",
		Long: `Delete a resource of the configuration. The mesh refuses this if other resources refer to it.

Or delete the revocation of a user or a service. If they are blocked, this lifts the block. If not, the user
no longer has to authenticate anew at their identity provider. Their sessions and tokens from before stay
ended. You cannot undo the revocation of a single session, a node, a key or an administrator.

Or delete the revocation of a blocked device, AUTHORITY/ID. Users can then sign in on it again. If a user's
account has the same name, write user: or device: before it.

Or end a user's membership in a temporary group, with all its extensions, or withdraw an open request.

Or end a connection that "iapmesh get connections" lists. Its user reads --reason, and can connect again: to
prevent that, use "iapmesh revoke user --block". The command succeeds only if the proxy has confirmed the end.

Or delete a node that no longer exists; its sessions stay valid, and a control node loses its vote. If
somebody else may have the node's disk, use "iapmesh revoke node". If the node still runs, use "iapmesh
leave" there. The mesh refuses this for the leader, and if too few votes would be left. It also refuses
an aggregator that may have the only copy of audit records. With --accept-loss, these are lost, and "iapmesh
verify audit" lists them.

You can name several nodes. The command says what became of each, and fails if it could not delete all.`,
		Example: `  iapmesh delete route billing
  iapmesh delete revocation okta/00u1x2
  iapmesh delete revocation laptops/C02XK1
  iapmesh delete membership 3f9c21ab --reason "the incident is over"
  iapmesh delete connection 6f1c0e5ab2d94c7788a3f0d1e2b4c596 --reason "your query blocks the release"
  iapmesh delete node px-1 --reason "machine was scrapped"
  iapmesh delete node px-2 px-3 px-4
  iapmesh delete node agg-1 --reason "disk lost" --accept-loss`,
		RunE: func(cmd *cobra.Command, args []string) error {
			kind := strings.TrimSuffix(strings.ToLower(args[0]), "s")
			if len(args) > 2 {
				if kind != "node" {
					return cli.Usagef("unexpected argument %q: only nodes can be deleted several at once", args[2])
				}
				return deleteNodes(cmd.Context(), c, node, args[1:])
			}
			if kind == "node" {
				node.Node = args[1]
				return changeNode(cmd, c, iapmeshv1.NodeServiceClient.RemoveNode, node, node.Node, "is removed")
			}
			if node.AcceptLoss {
				return cli.Usagef("--accept-loss goes only with a node")
			}
			if kind == "membership" {
				return deleteMembership(cmd.Context(), c, args[1], node.Reason)
			}
			if kind == "connection" {
				return endConnection(c, cmd, args[1], node.Reason)
			}
			if node.Reason != "" {
				return cli.Usagef("--reason goes only with a node, a membership or a connection")
			}
			if kind == "revocation" {
				return deleteRevocation(c, cmd, args[1])
			}
			kind, err := resource.CanonicalKind(args[0])
			if err != nil {
				return cli.Hint(cli.Usage(err), "Keys, sessions and administrators are revoked: iapmesh revoke key, "+
					"iapmesh revoke session, iapmesh revoke admin")
			}
			return cli.HintNotFound(args[0], deleteResource(cmd.Context(), c, resource.Ref{Kind: kind, Name: args[1]}))
		},
	}, &node.Reason)
	cmd.Flags().BoolVar(&node.AcceptLoss, "accept-loss", false,
		"also delete an aggregator that may have the only copy of audit records")
	return cmd
}

func deleteResource(ctx context.Context, c *cli.Context, ref resource.Ref) error {
	resp, err := cli.Unary(ctx, c, iapmeshv1.ConfigServiceClient.DeleteResource,
		&iapmeshv1.DeleteResourceRequest{Kind: ref.Kind, Name: ref.Name})
	if err != nil {
		return err
	}
	for _, text := range resp.Warnings {
		c.Note("warning: %s", text)
	}
	return c.PrintChange(ctx, resp, func(t *cli.Table) { t.Line("deleted %s", ref) })
}

// deleteRevocation lifts the revocation of a user or a device. An account has a slash, and an address an @.
func deleteRevocation(c *cli.Context, cmd *cobra.Command, value string) error {
	if strings.Contains(value, "@") && !strings.Contains(value, "/") {
		account, err := accountOf(cmd.Context(), c, value)
		if err != nil {
			return err
		}
		value = "user:" + account
	}
	if strings.Contains(value, "/") {
		return cli.HintNotFound("revocations", liftAccountOrDevice(cmd.Context(), c, value))
	}
	// No leader is asked: one of 0.2 would make the session valid again.
	return cli.Hint(keyring.ErrSessionStaysEnded, "To lift the block of a user, give their e-mail address or "+
		"PROVIDER/SUBJECT.")
}

// liftAccount lifts the revocation of a user or a service. A leader of 0.2 makes their old sessions valid
// again by that, so the command ends them with a second commit.
func liftAccount(ctx context.Context, c *cli.Context, account string) error {
	resp, err := cli.Unary(ctx, c, iapmeshv1.RevocationServiceClient.LiftRevocation,
		&iapmeshv1.LiftRevocationRequest{Value: account, Kind: iapmeshv1.RevocationKind_REVOCATION_KIND_SUBJECT})
	if err != nil {
		return err
	}
	list, _ := cli.Unary(ctx, c, iapmeshv1.RevocationServiceClient.ListRevocations, nil) // else it is revoked again
	if !slices.ContainsFunc(list.GetRevocations(),
		func(s *iapmeshv1.RevocationStatus) bool { return s.Revocation.Value == account }) {
		again, err := cli.Unary(ctx, c, iapmeshv1.RevocationServiceClient.Revoke, &iapmeshv1.RevokeRequest{
			Target: iapmeshv1.RevokeTarget_REVOKE_TARGET_USER, Value: account, Reason: "older sessions stay ended"})
		if err != nil {
			return cli.Hint(err, "The revocation is deleted, and older sessions may work again. To end them: "+
				"iapmesh revoke user %s", account)
		}
		resp.Rollout = again.Rollout
	}
	return c.PrintChange(ctx, resp, func(t *cli.Table) {
		t.Line("deleted the revocation of user %s; sessions and tokens from before stay ended", account)
		if strings.HasPrefix(account, identity.ServiceProvider+"/") {
			t.Line("tokens that are issued a minute from now or later are accepted")
		}
	})
}
