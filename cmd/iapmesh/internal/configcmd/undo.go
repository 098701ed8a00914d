package configcmd

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/spf13/cobra"
	"google.golang.org/protobuf/proto"

	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/access"
	"github.com/iapmesh/iapmesh/node/resource/confighistory"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// NewUndoCommand returns the command "iapmesh undo".
func NewUndoCommand(c *cli.Context) *cobra.Command {
	u := new(undoRun)
	cmd := c.AddChangeFlags(&cobra.Command{
		Use: "undo REVISION --reason TEXT", Short: "Reverse a configuration change",
		Long: `Reverse a change that "iapmesh history" lists. The command shows the diff and who would gain or lose
access, then asks for confirmation; in a script, pass --yes. The undo is a new change, with its own revision
and audit record, and must pass the same checks as "iapmesh apply".

Nothing is applied if one of the resources has changed since. An undo never restores a secret, a key or a
revocation. If it would make a protected path public by removing a route or a forbid, --allow-public must
name the route.`,
		Example: `  iapmesh undo 1.48 --reason "wrong group" --wait
  iapmesh undo 1.48 --dry-run`,
		RunE: func(cmd *cobra.Command, args []string) error {
			if u.dryRun && cmd.Flags().Changed(cli.OutdatedFlag) {
				return cli.Usagef("--dry-run cannot be combined with --%s, which changes the mesh", cli.OutdatedFlag)
			}

			u.revision, u.ask = args[0], c.Prompter(cmd.Context())
			return u.run(cmd.Context(), c)
		},
	}, &u.reason)
	cmd.Flags().BoolVar(&u.yes, "yes", false, "do not ask for confirmation")
	u.public.AddFlag(cmd)
	cmd.Flags().BoolVar(&u.dryRun, "dry-run", false, "show the preview without applying anything")
	return cmd
}

// undoRun holds the flags and state of one run of undo.
type undoRun struct {
	revision, reason string
	yes, dryRun      bool
	public           cli.AllowPublic
	ask              func(string, bool) (string, error) // nil without a terminal
	warned           []string                           // the warnings already shown
}

func (u *undoRun) run(ctx context.Context, c *cli.Context) error {
	undo, err := u.plan(ctx, c)
	if err != nil {
		return err
	}

	resp, preview, err := u.preview(ctx, c, undo)
	if err != nil {
		return err
	}
	refusal := cli.RefuseUnconfirmed(resp.Findings)
	if u.dryRun {
		err := printChanges(c, resp, preview, func(t *cli.Table) { t.Line("dry run: nothing was applied") })
		return cmp.Or(err, refusal)
	}
	if refusal != nil {
		return refusal
	}
	if err := u.confirm(); err != nil {
		return err
	}

	if resp, err = u.apply(ctx, c, undo, false); err != nil {
		return err
	}
	if err := c.AwaitRollout(ctx, resp.Rollout); err != nil {
		return err
	}

	return printChanges(c, resp, preview, func(t *cli.Table) {
		changeRows(t, resp.Changes)
		t.Line("revision %s undoes revision %s", cli.RevisionText(resp.Rollout.GetRevision()), u.revision)
		cli.RolloutLines(t, resp.Rollout)
	})
}

func (u *undoRun) plan(ctx context.Context, c *cli.Context) (*confighistory.Undo, error) {
	change, err := readChange(ctx, c, u.revision)
	if err != nil {
		return nil, err
	}

	undo, err := confighistory.Reverse(change, u.reason)
	return undo, cli.Hint(err, "Nothing was applied. To review the change, run: iapmesh history %s", u.revision)
}

// preview has the leader validate the undo in a dry run, and prints the diff and who gains or loses access.
func (u *undoRun) preview(
	ctx context.Context, c *cli.Context, undo *confighistory.Undo,
) (*iapmeshv1.ApplyResponse, *access.Preview, error) {
	resp, err := u.apply(ctx, c, undo, true)
	if err != nil {
		return nil, nil, err
	}

	// An undo is often urgent, so it does not search the audit log for requests to replay.
	preview, err := previewApply(ctx, c, resp, 0)
	if err != nil {
		return nil, nil, cli.Hint(fmt.Errorf("find who gains and loses access: %w", err), "Nothing was applied.")
	}

	t := c.StdoutTable()
	if err := diffRows(t, resp.Changes, "in force", "new"); err != nil {
		return nil, nil, err
	}
	previewRows(t, preview)

	out := c.Stderr // same stream as the prompt
	if u.dryRun && c.Output == "table" {
		out = c.Stdout
	}
	return resp, preview, t.Flush(out)
}

func (u *undoRun) confirm() error {
	switch {
	case u.yes:
		return nil
	case u.ask == nil:
		return cli.Hint(errors.New("an undo requires confirmation"),
			"Nothing was applied. To confirm, rerun the command with --yes.")
	}
	return askForYes(u.ask, "Undo revision "+u.revision+"?")
}

// apply sends the undo to the leader, and prints the warnings that have not been shown yet.
func (u *undoRun) apply(
	ctx context.Context, c *cli.Context, undo *confighistory.Undo, dryRun bool,
) (*iapmeshv1.ApplyResponse, error) {
	req := proto.CloneOf(undo.Request)
	req.DryRun = dryRun
	req.Confirm = u.public.Confirmations()

	resp, err := cli.Unary(ctx, c, iapmeshv1.ConfigServiceClient.Apply, req)
	switch {
	case fault.Is(err, fault.Conflict):
		// After a failover, the conflicting change can be the first attempt of this same call.
		return nil, cli.Hint(err, "To see the latest changes, run: iapmesh history")
	case fault.Is(err, fault.Invalid), fault.CodeOf(err) == diag.ErrorZoneBounds:
		return nil, cli.Hint(err, "Nothing was applied.")
	case err != nil:
		return nil, err
	}

	resp.Warnings = slices.Concat(undo.Warnings, resp.Warnings)
	resp.Findings = slices.Concat(undo.Findings, resp.Findings)
	for _, f := range resp.Findings {
		if !slices.Contains(u.warned, f.Text) && f.Confirmation == "" {
			c.Note("warning: %s", f.Text)
		}
	}
	u.warned = resp.Warnings
	return resp, nil
}
