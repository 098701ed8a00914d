package usercmd

import (
	"context"
	"net/url"
	"time"

	"github.com/spf13/cobra"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/cmd/internal/userclient"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/node/signin/login/loginapi"
)

// ApprovalCommands returns the commands that approvers use to review access requests.
func ApprovalCommands(c *cli.Context) []*cobra.Command {
	return []*cobra.Command{
		newApprovalListCommand(c), newApprovalShowCommand(c), newApproveCommand(c),
		newRefuseCommand(c),
	}
}

func newApprovalListCommand(c *cli.Context) *cobra.Command {
	return &cobra.Command{
		Use: "get requests", Short: "List access requests awaiting your approval",
		Example: `  iapmesh get requests
  iapmesh get requests -o json`,
		RunE: func(cmd *cobra.Command, _ []string) error {
			list, err := userclient.Client{Timeout: c.Timeout}.WaitingRequests(cmd.Context())
			if err != nil {
				return signInFirst(err)
			}
			return c.Print(list, func(t *cli.Table) { waitingTable(t, list) })
		},
	}
}

func waitingTable(t *cli.Table, list loginapi.WaitingRequests) {
	if len(list.Requests) == 0 {
		t.Line("no requests are awaiting your approval")
		return
	}
	t.Head("ID", "USER", "GROUP", "DURATION", "ASKED", "APPROVED BY", "REASON", "+ACCOUNT")
	for _, r := range list.Requests {
		t.Row(r.ID[:min(len(r.ID), audit.ShortID)], r.Requester, r.Group, durationToGrant(r.AccessRequest),
			phrase.Short(time.Since(r.AskedAt))+" ago", r.FirstApprover, r.Reason, r.Account)
	}
	if list.Omitted > 0 {
		t.Line("and %s: see the portal for the full list", phrase.Count(list.Omitted, "older request"))
	}
}

// durationToGrant formats the requested duration, or the shorter duration that the first of two approvers
// granted.
func durationToGrant(r loginapi.AccessRequest) string {
	if r.State != loginapi.RequestOpen || r.FirstSeconds == 0 || r.FirstSeconds >= r.Seconds {
		return secondsText(r.Seconds)
	}
	return secondsText(r.FirstSeconds) + " (asked for " + secondsText(r.Seconds) + ")"
}

func newApprovalShowCommand(c *cli.Context) *cobra.Command {
	return &cobra.Command{
		Use: "describe request ID", Short: "Show an access request and the access it would grant",
		Example: `  iapmesh describe request 3f9c21ab`,
		RunE: func(cmd *cobra.Command, args []string) error {
			r, err := userclient.Client{Timeout: c.Timeout}.RequestDetails(cmd.Context(), args[0])
			if err != nil {
				return signInFirst(err)
			}
			return c.Print(r, func(t *cli.Table) { requestTable(t, r) })
		},
	}
}

func requestTable(t *cli.Table, r loginapi.RequestDetails) {
	t.Fields("Request", r.ID, "State", r.State, "Requester", r.Requester, "Account", r.Account,
		"Reason", r.Reason, "Group", r.Group, "Purpose", r.Description, "Duration", durationToGrant(r.AccessRequest),
		"Asked", phrase.Time(r.AskedAt))
	if !r.Extends.IsZero() {
		t.Fields("Extends", "the access that ends "+phrase.Time(r.Extends))
	}
	if r.SelfApproved {
		t.Fields("Approved by", "nobody: emergency access")
	} else {
		t.Fields("Approved by", r.Approvers()+shortenedText(r.AccessRequest))
	}

	switch {
	case r.State == loginapi.RequestOpen && r.Approvals > 1:
		t.Fields("Needs", "two approvers")
	case r.State == loginapi.RequestApproved:
		t.Fields("Until", phrase.Time(r.Ends), "Inactive because", r.Inactive)
	case r.State == loginapi.RequestRefused:
		t.Fields("Refused by", r.AnsweredBy, "Refused because", r.RefusalReason)
	}
	t.Fields("Page", r.URL)

	if len(r.Opens) == 0 {
		return
	}
	t.Line("")
	t.Head("OPENS", "WITH")
	for _, opened := range r.Opens {
		for _, right := range opened.Rights {
			t.Row(opened.Title, right)
		}
	}
}

func newApproveCommand(c *cli.Context) *cobra.Command {
	var duration cli.Lifetime
	cmd := &cobra.Command{
		Use: "approve request ID", Short: "Approve a just-in-time access request",
		Long: `Approve a request to join a temporary group. Use "iapmesh describe request" to review the access
it grants, and --for to grant less time than requested.

If the group requires two approvers, access starts with the second approval and lasts for the shorter
of the two approved durations.`,
		Example: `  iapmesh approve request 3f9c21ab
  iapmesh approve request 3f9c21ab --for 30m`,
		RunE: func(cmd *cobra.Command, args []string) error {
			if cmd.Flags().Changed("for") && duration <= 0 {
				return cli.Usagef("--for: expected a positive duration")
			}
			return signInFirst(approveRequest(cmd.Context(), c, args[0], time.Duration(duration)))
		},
	}
	cmd.Flags().Var(&duration, "for", "grant access for only this long (default: the requested duration)")
	return cmd
}

func approveRequest(ctx context.Context, c *cli.Context, id string, d time.Duration) error {
	client := userclient.Client{Timeout: c.Timeout}
	asked, err := client.RequestDetails(ctx, id)
	if err != nil {
		return err
	}
	if asked.NeedsFactor {
		return needsFactor(asked)
	}

	r, err := client.Approve(ctx, asked.ID, d)
	if err != nil {
		return err
	}

	if asked.State == loginapi.RequestApproved {
		c.Note("You already approved this request, so nothing changed. For more time, the user must submit a " +
			"new request.")
	}
	return c.Print(r, func(t *cli.Table) {
		if r.State == loginapi.RequestOpen {
			t.Line("approved, 1 of 2: %s gets %s for %s after a second approval", asked.Requester, r.Group,
				durationToGrant(r))
			return
		}
		t.Line("approved%s: %s has %s until %s", shortenedText(r), asked.Requester, r.Group, phrase.Time(r.Ends))
	})
}

// needsFactor returns an error that tells the approver to perform step-up authentication.
func needsFactor(r loginapi.RequestDetails) error {
	page, err := url.Parse(r.URL)
	if err != nil {
		return fault.New(fault.Invalid, "parse the request URL: %w", err)
	}
	return cli.Hint(fault.New(fault.Denied, "approving a request for %s requires recent MFA", r.Group),
		"Verify your identity, then approve again: iapmesh login %s --step-up fresh,mfa", page.Host)
}

func newRefuseCommand(c *cli.Context) *cobra.Command {
	var reason string
	cmd := &cobra.Command{
		Use: "refuse request ID", Short: "Deny a just-in-time access request",
		Example: `  iapmesh refuse request 3f9c21ab --reason "use the read-only group"`,
		RunE: func(cmd *cobra.Command, args []string) error {
			client := userclient.Client{Timeout: c.Timeout}
			asked, err := client.RequestDetails(cmd.Context(), args[0])
			if err != nil {
				return signInFirst(err)
			}

			r, err := client.Refuse(cmd.Context(), asked.ID, reason)
			if err != nil {
				return signInFirst(err)
			}

			if reason != "" && r.RefusalReason == "" {
				c.Note("Your reason was not saved. Send it to the requester directly.")
			}
			return c.Print(r, func(t *cli.Table) { t.Line("refused: %s does not get %s", asked.Requester, r.Group) })
		},
	}

	cmd.Flags().StringVar(&reason, "reason", "", "`TEXT` to show the requester and record in the audit log")
	return cmd
}
