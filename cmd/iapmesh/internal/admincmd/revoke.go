package admincmd

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/text/spelling"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// NewRevokeCommand returns the command "iapmesh revoke".
func NewRevokeCommand(c *cli.Context) *cobra.Command {
	cmd := cli.Group("revoke", "Revoke a user's sessions, one session, a device, an MCP client, or a session key",
		newRevokeUserCommand(c), newRevokeDeviceCommand(c), newRevokeConsentCommand(c),
		newRevokeTargetCommand(c, iapmeshv1.RevokeTarget_REVOKE_TARGET_SESSION, &cobra.Command{
			Use: "session SESSION", Short: "End one session of a user",
			Example: "  iapmesh revoke session 4f1c… --reason \"laptop lost\" --wait",
		}, nil),
		newRevokeTargetCommand(c, iapmeshv1.RevokeTarget_REVOKE_TARGET_SIGNING_KEY, &cobra.Command{
			Use: "session-key KEY", Short: "Refuse everything that a session key or assertion key has signed",
			Example: "  iapmesh revoke session-key s-abcdefghijklmnop --reason leaked",
		}, nil))
	cmd.Long = `Revoke a user's sessions, one session, a device, an MCP client, or a session key, in all
regions. Open connections end, too. To revoke a node, use "iapmesh revoke node"; a provisioning key, "iapmesh
revoke key"; an administrator, "iapmesh revoke admin".` + withoutLeader
	return cmd
}

const withoutLeader = `

If no leader can be reached, for example because a region is cut off, the command signs the revocation and
gives it to the control nodes that it reaches. They refuse it at once, tell the other nodes of their region,
and tell the leader as soon as there is one. In a region without control nodes, use --address to give it to
any node there. The exit status is then 4: not yet in force in other regions.`

// newRevokeTargetCommand completes a command that revokes its argument. If prepare is not nil, it may change
// the request, or do something else and return done.
func newRevokeTargetCommand(
	c *cli.Context, target iapmeshv1.RevokeTarget, cmd *cobra.Command,
	prepare func(*cobra.Command, *iapmeshv1.RevokeRequest) (done bool, err error),
) *cobra.Command {
	req := &iapmeshv1.RevokeRequest{Target: target}
	var addresses []string
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		req.Value = args[0]
		if prepare != nil {
			if done, err := prepare(cmd, req); done || err != nil {
				return err
			}
		}
		if len(addresses) > 0 {
			return denySigned(cmd.Context(), c, denialOf(req), addresses, nil)
		}
		endApproved, _ := cmd.Flags().GetBool(endApprovedFlag) // only "revoke user" has it
		return runRevoke(cmd.Context(), c, req, endApproved)
	}
	cmd.Flags().StringSliceVar(&addresses, "address", nil,
		"if no leader can be reached: give the signed revocation to the node at this `HOST:PORT`")
	return c.AddChangeFlags(cmd, &req.Reason)
}

const endApprovedFlag = "end-approved"

func runRevoke(ctx context.Context, c *cli.Context, req *iapmeshv1.RevokeRequest, endApproved bool) (err error) {
	unlisted := isConsent(req) && consentIsUnlisted(ctx, c, req.Value)
	resp, err := cli.Unary(ctx, c, iapmeshv1.RevocationServiceClient.Revoke,
		req)
	if fault.Is(err, fault.Unavailable) {
		addKnownAddresses(ctx, c, req)
		if endApproved {
			defer c.Note("warning: no membership was ended, because that needs the leader. Revoke the members, too.")
		}
		return denySigned(ctx, c, denialOf(req), nil, err)
	}
	if err != nil {
		return err
	}
	if req.Target == iapmeshv1.RevokeTarget_REVOKE_TARGET_USER && !isService(req.Value) {
		lines, failed := followApprovals(ctx, c, req, resp, endApproved)
		defer func() {
			for _, line := range lines {
				c.Note("%s", line)
			}
			err = cmp.Or(failed, err)
		}()
	}
	if req.Target == iapmeshv1.RevokeTarget_REVOKE_TARGET_DEVICE {
		return revokedDevice(ctx, c, req, resp)
	}
	if service, ok := strings.CutPrefix(req.Value, identity.ServiceProvider+"/"); ok && req.Block {
		warnOfUnknownService(ctx, c, service)
	}
	if unlisted {
		c.Note("warning: \"iapmesh get consents\" did not list this id: if it is misspelt, no client is disconnected")
	}
	var node *iapmeshv1.GetNodeResponse
	if req.Target == iapmeshv1.RevokeTarget_REVOKE_TARGET_NODE && c.Output == "table" { // the revocation stands without it
		node, _ = cli.Unary(ctx, c, iapmeshv1.NodeServiceClient.GetNode, &iapmeshv1.GetNodeRequest{Node: resp.Resolved})
	}
	about := func(t *cli.Table) {
		what := strings.Replace(cli.EnumText(req.Target), "signing-key", "session key", 1)
		if isConsent(req) {
			what = "consent"
		}
		name := resp.Resolved
		if name != req.Value {
			name = req.Value + " (" + name + ")"
		}
		done := "revoked"
		if req.Block {
			done = "blocked"
		}
		t.Line("%s %s %s", done, what, name)
		signInLines(t, node.GetNode().GetNode())
		for _, line := range append(serversToUpdate(resp.SshRoutes), secretsToReplace(resp.RegionSecrets)...) {
			t.Line("%s", line)
		}
	}
	if req.Target == iapmeshv1.RevokeTarget_REVOKE_TARGET_USER && !req.Block {
		return changedUser(ctx, c, resp, resp.Resolved, about)
	}
	if req.Block && !isService(req.Value) {
		return blockedUser(ctx, c, req, resp, about)
	}
	if isConsent(req) {
		return revokedConsent(ctx, c, resp, about)
	}
	return c.PrintChange(ctx, resp, about)
}

func newRevokeUserCommand(c *cli.Context) *cobra.Command {
	var block blockFlags
	force := false
	cmd := newRevokeTargetCommand(c, iapmeshv1.RevokeTarget_REVOKE_TARGET_USER, &cobra.Command{
		Use: "user EMAIL|ACCOUNT", Short: "End all sessions of a user; with --block, also refuse new sign-ins",
		Long: `End all sessions of a user, in all regions. With --block, the user cannot sign in again until you undo this
with "iapmesh delete revocation". Without it, they can sign in again, but for 30 days only with an
authentication at their identity provider that is later than the revocation. Google, GitHub and nodes of 0.2
cannot ensure this: the command then warns you.

A block also holds for the user's verified e-mail address at the same provider, so a new id does not let them
in. The command prints the address. It spares and names other accounts that have signed in with it within 30
days, and names the nodes that are too old to check it.

You can give the user's e-mail address if they have signed in within 30 days, or if the audit log has a
sign-in with it. If it belongs to several accounts, the command revokes nothing and lists them. An account is
PROVIDER/SUBJECT, for example okta/00u1x2. The command refuses an account that is misspelt, and warns of one
that has not signed in.

Memberships in temporary groups that the user has approved for others stay. The command names them, and
--end-approved ends them.

For a service, write service/NAME. All its tokens end that were issued until a minute later. With --block,
later ones are refused, too. To end only one of its keys, use "iapmesh revoke key".` + withoutLeader,
		Example: "  iapmesh revoke user ana@example.com --block --reason \"laptop lost\" --wait\n" +
			"  iapmesh revoke user ana@example.com --block --all-providers --wait\n" +
			"  iapmesh revoke user okta/00u1x2 --reason \"cookie leaked\" --wait\n" +
			"  iapmesh revoke user service/ci-shop --wait",
	}, func(cmd *cobra.Command, req *iapmeshv1.RevokeRequest) (_ bool, err error) {
		if err := block.fill(req); err != nil {
			return false, err
		}
		switch {
		case cmd.Flags().Changed(endApprovedFlag) && cmd.Flags().Changed("address"):
			err = cli.Usagef("--end-approved needs the leader, and --address does without one: remove one of them")
		case strings.Contains(req.Value, "/"):
			if !force {
				err = checkAccount(cmd.Context(), c, req.Value, !cmd.Flags().Changed("address"))
			}
		case !strings.Contains(req.Value, "@"):
			err = cli.Usagef("%q: want an e-mail address, or PROVIDER/SUBJECT such as okta/00u1x2, or service/NAME", req.Value)
		case cmd.Flags().Changed("address"):
			err = cli.Usagef("%q: with --address, want PROVIDER/SUBJECT such as okta/00u1x2", req.Value)
		default:
			block.addEmail(req, req.Value) // the leader does not know it if only the audit log has it
			req.Value, err = accountOf(cmd.Context(), c, req.Value)
		}
		return false, err
	})
	block.add(cmd)
	cmd.Flags().Bool(endApprovedFlag, false, "also end the memberships in temporary groups that the user has approved")
	cmd.Flags().BoolVar(&force, "force", false, "take the account as it is written, even if it looks misspelt")
	return cmd
}

// accountOf finds the account that has signed in with an e-mail address. If the control nodes know nobody, it
// looks among the present sessions, and in the audit log, which has a new sign-in only after a moment.
func accountOf(ctx context.Context, c *cli.Context, email string) (string, error) {
	accounts, err := knownAccounts(ctx, c, email)
	if err != nil {
		return "", err
	}
	if len(accounts) > 0 {
		return onlyAccount(email, accounts, nil)
	}
	signedIn, err := sessionPages(ctx, c, &iapmeshv1.ListSessionsRequest{Name: email}, true)
	if err != nil {
		return "", cli.Hint(fmt.Errorf("no control node that answers knows %s: %w", email, err), nameTheAccount)
	}
	note := func(subject string, at time.Time) {
		if at.After(accounts[subject]) {
			accounts[subject] = at
		}
	}
	for _, s := range signedIn.Sessions {
		if strings.EqualFold(s.Email, email) {
			note(s.Subject, s.SignedInAt.AsTime())
		}
	}
	status, err := c.StatusSummary(ctx)
	var aggregators []*iapmeshv1.Node
	if err == nil {
		aggregators, err = cli.PickAggregators(status, "")
	}
	if err != nil {
		return onlyAccount(email, accounts, err)
	}
	// Sign-ins at the console are of kind admin. No proxy can write or hide these.
	for _, kind := range []audit.Kind{audit.KindSignIn, audit.KindAdmin} {
		err = cmp.Or(err, c.AskAggregators(ctx, aggregators,
			&iapmeshv1.QueryRequest{User: email, Kind: string(kind)}, func(r *iapmeshv1.QueryResponse) error {
				record, err := audit.Decode(r.Record)
				if err != nil || !strings.EqualFold(record.Actor.Email, email) {
					return err
				}
				note(record.Actor.Subject, record.Time)
				return nil
			}))
	}
	return onlyAccount(email, accounts, err)
}

// onlyAccount returns the only account of an e-mail address, out of those that have signed in with it and
// when they did so last. Addresses change hands: if there are several, a person must choose. The same if the
// search was not complete.
func onlyAccount(email string, accounts map[string]time.Time, incomplete error) (string, error) {
	names, list := slices.Sorted(maps.Keys(accounts)), ""
	for _, name := range names {
		list += fmt.Sprintf("\n  %s  last sign-in %s", name, accounts[name].UTC().Format("2006-01-02 15:04 MST"))
	}
	var err error
	switch {
	case incomplete != nil:
		err = fmt.Errorf("look for the account of %s in the audit log: %w%s", email, incomplete, list)
	case len(names) == 1:
		return names[0], nil
	case len(names) == 0:
		err = cmp.Or(spelling.OfUser(email).Check(),
			fault.New(fault.NotFound, "the audit log has no sign-in of %s", email))
	default:
		err = fault.New(fault.Conflict, "%d accounts have signed in as %s:%s", len(names), email, list)
	}
	return "", cli.Hint(err, nameTheAccount)
}

const nameTheAccount = "Nothing was changed. Name the account instead: PROVIDER/SUBJECT, such as okta/00u1x2"
