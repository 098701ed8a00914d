package usercmd

import (
	"context"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/cmd/internal/userclient"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/internal/wait"
	"github.com/iapmesh/iapmesh/node/signin/login/loginapi"
)

// NewRequestCommand returns the command "iapmesh request".
func NewRequestCommand(c *cli.Context) *cobra.Command {
	var (
		reason           string
		duration         cli.Lifetime
		noWait, withdraw bool
	)
	cmd := &cobra.Command{
		Use: "request GROUP", Short: "Request just-in-time access and wait for approval",
		Long: `Request just-in-time access by joining a temporary group. Sign in with "iapmesh login" first.
The portal lists the groups that you can request, and an access-denied message shows the group at the
end of its link.

The command prints a link for approvers and waits for their decision. It succeeds once you are a
member; you do not need to sign in again. Ctrl-C leaves the request open, and you can rerun the
command to resume waiting.

Approvers can also use "iapmesh approve request" or "iapmesh refuse request".`,
		Example: `  iapmesh request prod-admin --reason "INC-1234: the disk is full" --for 2h && ssh root@db1.example.com
  iapmesh request prod-admin --reason "release 4.2" --no-wait -o json
  iapmesh request prod-admin --withdraw`,
		RunE: func(cmd *cobra.Command, args []string) (err error) {
			ctx, client := cmd.Context(), userclient.Client{Timeout: c.Timeout}
			group := strings.TrimPrefix(args[0], identity.TemporaryPrefix)
			var r loginapi.AccessRequest
			switch {
			case withdraw && (reason != "" || duration != 0 || noWait):
				return cli.Usagef("--withdraw cannot be combined with --reason, --for or --no-wait")
			case withdraw:
				r, err = client.WithdrawAccess(ctx, group)
				err = signInFirst(err)
			case reason == "":
				return cli.Usagef("--reason is missing: tell the approvers why you need access")
			default:
				err = withLogin(ctx, c, "", func(client userclient.Client) (err error) {
					r, err = client.RequestAccess(ctx, group, reason, time.Duration(duration))
					return err
				})
			}

			if err == nil && !noWait && r.State == loginapi.RequestOpen {
				r, err = awaitAnswer(ctx, c, client, r)
				err = signInFirst(err)
			}
			if err != nil {
				return err
			}
			return printRequest(c, r, withdraw)
		},
	}

	cmd.Flags().StringVar(&reason, "reason", "", "`TEXT` explaining why you need access; shown to approvers "+
		"and recorded in the audit log")
	cmd.Flags().Var(&duration, "for", "how long you need access, starting at approval or when your current "+
		"access ends (default 1h, or the group's maximum if lower)")
	cmd.Flags().BoolVar(&noWait, "no-wait", false, "exit without waiting for a decision")
	cmd.Flags().BoolVar(&withdraw, "withdraw", false, "withdraw your request and end your access")
	return cmd
}

// awaitAnswer waits for an approver's decision. It prints the elapsed time every second on a terminal, and
// every minute otherwise.
func awaitAnswer(
	ctx context.Context, c *cli.Context, client userclient.Client, r loginapi.AccessRequest,
) (loginapi.AccessRequest, error) {
	c.Note("Requested %s for %s. An approver can respond here:\n  %s", r.Group, secondsText(r.Seconds),
		r.URL)
	if r.Approvals > 1 {
		c.Note("Two people must approve it.")
	}

	waiting, stop := context.WithCancel(ctx)
	stopped := make(chan struct{})
	defer func() {
		stop()
		<-stopped
	}()

	go func() {
		defer close(stopped)
		began, interval := time.Now(), time.Minute
		if cli.IsTerminal(c.Stderr) {
			interval = time.Second
		}
		c.Note("Waiting for an approver. Ctrl-C leaves the request open.")
		for range wait.Ticks(waiting, interval) {
			if cli.IsTerminal(c.Stderr) {
				cli.ControlTerminal(c.Stderr, "\x1b[1A\x1b[2K")
			}
			c.Note("Waiting for an approver (%s). Ctrl-C leaves the request open.", time.Since(began).Round(interval))
		}
	}()

	return client.AwaitAnswer(ctx, r)
}

func secondsText(n int64) string { return phrase.Duration(time.Duration(n) * time.Second) }

// shortenedText returns a phrase such as " for 30m instead of 1h" if less time was granted than requested,
// and "" otherwise.
func shortenedText(r loginapi.AccessRequest) string {
	if r.GrantedSeconds == 0 || r.GrantedSeconds >= r.Seconds {
		return ""
	}
	return " for " + secondsText(r.GrantedSeconds) + " instead of " + secondsText(r.Seconds)
}

// printRequest prints an access request, and returns Denied unless it is open, approved or was just
// withdrawn. Machine-readable output is printed in either case.
func printRequest(c *cli.Context, r loginapi.AccessRequest, withdrawn bool) error {
	if r.Inactive != "" {
		c.Note("warning: the membership grants no access because %s", r.Inactive)
	}

	var failed error
	text := ""
	switch {
	case withdrawn:
		text = cli.LineText("withdrawn: you have no request for %s and are not a member", r.Group)
	case r.State == loginapi.RequestOpen:
		text = cli.LineText("asked for %s; an approver can respond at %s", r.Group, r.URL)
	case r.State == loginapi.RequestApproved && r.SelfApproved:
		text = cli.LineText("emergency access: you have %s until %s. Your team and the administrators "+
			"will be notified", r.Group,
			phrase.Time(r.Ends))
	case r.State == loginapi.RequestApproved:
		text = cli.LineText("approved by %s%s: you have %s until %s", r.Approvers(), shortenedText(r), r.Group,
			phrase.Time(r.Ends))
	case r.State == loginapi.RequestRefused && r.RefusalReason != "":
		failed = fault.New(fault.Denied, "%s refused your request for %s: %s", r.AnsweredBy, r.Group,
			r.RefusalReason)
	case r.State == loginapi.RequestRefused:
		failed = fault.New(fault.Denied, "%s refused your request for %s", r.AnsweredBy, r.Group)
	default:
		failed = fault.New(fault.Denied, "you do not have %s: the request is %s", r.Group, r.State)
	}

	if err := c.Print(r, func(t *cli.Table) {
		if failed == nil {
			t.Line("%s", text)
		}
	}); err != nil {
		return err
	}
	return failed
}
