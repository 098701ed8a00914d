package configcmd

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/spf13/cobra"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/node/access"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// Time limits for an aggregator's search, which reads its whole log. A longer --timeout overrides them. A
// diff is still useful without the search, but an explanation is not.
const (
	diffSearchTimeout    = 30 * time.Second
	explainSearchTimeout = 10 * time.Minute
)

// NewExplainCommand returns the command "iapmesh explain".
func NewExplainCommand(c *cli.Context) *cobra.Command {
	return &cobra.Command{
		Use: "explain REQUEST-ID", Short: "Explain why a request was allowed or denied",
		Long: `Look up a request in the audit log and explain why it was allowed or denied. The request is
re-evaluated twice: with the policies and user groups in force at the time, and with the current ones.

The request ID appears on every error page and in a response header. Its first 8 characters are
enough. To evaluate a hypothetical request, use "iapmesh access" or "iapmesh explain policy".`,
		Example: `  iapmesh explain 4f1c20b7
  iapmesh explain 4f1c20b7a9d34e5f8a6b7c8d9e0f1a2b -o json`,
		RunE: func(cmd *cobra.Command, args []string) error {
			if len(args[0]) < audit.ShortID {
				return cli.Usagef("request ID %q: specify at least the first %d characters", args[0], audit.ShortID)
			}

			mesh, err := c.AccessMesh(cmd.Context(), explainSearchTimeout)
			if err != nil {
				return err
			}

			waiting := c.Await("the aggregators")
			e, err := mesh.Explain(cmd.Context(), args[0])
			waiting.Stop()
			if fault.Is(err, fault.NotFound) {
				return cli.RequestNotFound(args[0])
			}
			if err != nil {
				return err
			}

			return c.Print(e, func(t *cli.Table) { explanationRows(t, e) })
		},
	}
}

func explanationRows(t *cli.Table, e *access.Explanation) {
	t.Styled(cli.Bold, "%s", e.Headline)
	t.Line("%s at %s", e.Request, phrase.Time(e.Record.Time))
	t.Line("")
	t.Styled(map[access.Result]cli.Style{access.Different: cli.Red, access.Unknown: cli.Yellow}[e.Again.Result], "%s",
		e.Again.Text)
	if e.Today.Text != "" {
		t.Line("%s", e.Today.Text)
	}
	for _, note := range e.Notes {
		t.Styled(cli.Yellow, "%s", note)
	}

	if len(e.Rules) > 0 && len(e.Rules[0].Conditions) > 0 {
		t.Line("")
		t.Head(e.Rules[0].Policy+" ASKS FOR", "THE REQUEST HAD", "FITS")
		for _, c := range e.Rules[0].Conditions {
			t.Row(c.Asks, c.Had, yesCell(c.Met))
		}
	}

	if len(e.Rules) > 1 {
		t.Line("")
		t.Head("OTHER POLICY", "EFFECT", "APPLIES", "WHY")
		for _, r := range e.Rules[1:] {
			t.Row(r.Policy, map[bool]string{false: audit.Allow, true: audit.Deny}[r.Deny], yesCell(r.Applies), r.Why)
		}
	}

	t.Line("")
	for _, f := range e.Facts {
		t.Row(cli.Cell{Text: f.Name, Style: cli.Dim}, f.Value)
	}
	for i, advice := range e.Advice {
		if i == 0 {
			t.Line("")
		}
		t.Line("%s", advice)
	}
}

func yesCell(ok bool) cli.Cell {
	if ok {
		return cli.Cell{Text: "yes", Style: cli.Green}
	}
	return cli.Cell{Text: "no", Style: cli.Red}
}

// previewApply determines who gains and loses access through the changes in a dry run. It returns nil if
// nothing changes, or if the caller is an editor.
func previewApply(
	ctx context.Context, c *cli.Context, dryRun *iapmeshv1.ApplyResponse, requests uint32,
) (*access.Preview, error) {
	if !slices.ContainsFunc(dryRun.Changes,
		func(ch *iapmeshv1.ResourceChange) bool { return ch.Action != "unchanged" }) {
		return nil, nil
	}
	mesh, err := c.AccessMesh(ctx, diffSearchTimeout)
	if fault.CodeOf(err) == diag.ErrorRoleRequired {
		c.Note("note: who gains or loses access is not shown, because editors cannot list users")
		return nil, nil
	}
	if err != nil {
		return nil, err
	}
	waiting := c.Await("the access impact analysis")
	defer waiting.Stop()
	return mesh.Preview(ctx, dryRun, requests)
}

// withinTimeout wraps run so that an explicit --timeout limits the whole command, not just each call.
func withinTimeout(c *cli.Context, run func(*cobra.Command, []string) error) func(*cobra.Command, []string) error {
	return func(cmd *cobra.Command, args []string) error {
		if !cmd.Flags().Changed("timeout") {
			return run(cmd, args)
		}
		ctx, cancel := context.WithTimeout(cmd.Context(), c.Timeout)
		defer cancel()
		cmd.SetContext(ctx)
		err := run(cmd, args)
		if fault.Is(err, fault.Unavailable) && errors.Is(ctx.Err(), context.DeadlineExceeded) {
			return cli.Hint(fmt.Errorf("not finished within %s: %w", c.Timeout, err), "Increase --timeout.")
		}
		return err
	}
}

// usersShown is how many users a table lists for each effect, unless -o wide is set.
const usersShown = 10

func previewRows(t *cli.Table, p *access.Preview) {
	if p == nil {
		return
	}

	t.Line("")
	t.Styled(cli.Bold, "%s", p.Headline)
	for _, list := range []struct {
		title   string
		style   cli.Style
		effects []access.Effect
	}{{"Who gains", cli.Green, p.Gains}, {"Who loses", cli.Red, p.Losses}, {"Who may gain or lose", cli.Yellow, p.Unclear}} {
		for rest := list.effects; len(rest) > 0; { // sorted by route
			count := 1
			for count < len(rest) && rest[count].Route == rest[0].Route {
				count++
			}

			t.Line("")
			t.Styled(list.style, "%s access to %s", list.title, rest[0].Route)
			effectRows(t, rest[:count])
			rest = rest[count:]
		}
	}

	if p.How != "" {
		t.Line("")
		t.Styled(cli.Dim, "%s", p.How)
	}
	for _, note := range p.Notes {
		t.Styled(cli.Yellow, "%s", note)
	}
}

// effectRows prints the effects on one route. What they all have in common is printed once, at the top.
func effectRows(t *cli.Table, effects []access.Effect) {
	fields := func(e access.Effect) [3][2]string {
		return [3][2]string{{"  before", e.Before}, {"  after", e.After}, {"  for example", e.Example}}
	}

	var differing []int
	for i, field := range fields(effects[0]) {
		if slices.ContainsFunc(effects, func(e access.Effect) bool { return fields(e)[i] != field }) {
			differing = append(differing, i)
		} else {
			t.Fields(field[0], field[1])
		}
	}

	for _, e := range effects {
		affectedRows(t, e)
		for _, i := range differing {
			t.Fields("  "+fields(e)[i][0], fields(e)[i][1])
		}
	}
}

func affectedRows(t *cli.Table, e access.Effect) {
	for _, who := range e.Anybody {
		t.Row("  who", who)
	}

	for i, u := range e.Users {
		if i == usersShown && !t.Wide {
			t.Row("  who", cli.Cell{Text: fmt.Sprintf("%d others (-o wide)", len(e.Users)-i), Style: cli.Dim})
			break
		}
		if u.Requests > 0 {
			u.Name += fmt.Sprintf(" (%s, the last at %s)", phrase.Count(u.Requests, "recorded request"),
				phrase.Time(u.Last))
		}
		t.Row("  who", u.Name)
	}
}
