package main

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/spf13/cobra"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/node/access"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// How long an aggregator may search, unless --timeout is longer: it reads its whole log. A diff is of use
// without it, an explanation is not.
const (
	searchForDiff        = 30 * time.Second
	searchForExplanation = 10 * time.Minute
)

func newExplainCommand(c *cli) *cobra.Command {
	return &cobra.Command{
		Use: "explain REQUEST-ID", Short: "Say why a request was allowed or refused",
		Long: `Find a request in the audit log, and say why it was allowed or refused. It is decided again with the
policies and the user's groups of that moment, and with those of today.

The id is on each error page, and in a header of each answer. Its first 8 characters are enough. To ask about
a request that nobody has sent, use "iapmesh access" or "iapmesh policy explain".`,
		Example: `  iapmesh explain 4f1c20b7
  iapmesh explain 4f1c20b7a9d34e5f8a6b7c8d9e0f1a2b -o json`,
		RunE: func(cmd *cobra.Command, args []string) error {
			if len(args[0]) < audit.ShortID {
				return usagef("request id %q: give at least its first %d characters", args[0], audit.ShortID)
			}
			mesh, err := c.mesh(cmd.Context(), searchForExplanation)
			if err != nil {
				return err
			}
			waiting := c.await("the aggregators")
			e, err := mesh.Explain(cmd.Context(), args[0])
			waiting.stop()
			if fault.Is(err, fault.NotFound) {
				return noRequest(args[0])
			}
			if err != nil {
				return err
			}
			return c.print(e, func(t *table) { explanationRows(t, e) })
		},
	}
}

func explanationRows(t *table, e *access.Explanation) {
	t.styled(bold, "%s", e.Headline)
	t.line("%s at %s", e.Request, e.Record.Time.UTC().Format(time.RFC3339))
	t.line("")
	t.styled(map[access.Result]style{access.Different: red, access.Unknown: yellow}[e.Again.Result], "%s",
		e.Again.Text)
	if e.Today.Text != "" {
		t.line("%s", e.Today.Text)
	}
	for _, note := range e.Notes {
		t.styled(yellow, "%s", note)
	}
	if len(e.Rules) > 0 && len(e.Rules[0].Conditions) > 0 {
		t.line("")
		t.head(e.Rules[0].Policy+" ASKS FOR", "THE REQUEST HAD", "FITS")
		for _, c := range e.Rules[0].Conditions {
			t.row(c.Asks, c.Had, yesCell(c.Met))
		}
	}
	if len(e.Rules) > 1 {
		t.line("")
		t.head("OTHER POLICY", "EFFECT", "APPLIES", "WHY")
		for _, r := range e.Rules[1:] {
			t.row(r.Policy, map[bool]string{false: audit.Allow, true: audit.Deny}[r.Deny], yesCell(r.Applies), r.Why)
		}
	}
	t.line("")
	for _, f := range e.Facts {
		t.row(cell{text: f.Name, style: dim}, f.Value)
	}
	for i, advice := range e.Advice {
		if i == 0 {
			t.line("")
		}
		t.line("%s", advice)
	}
}

func yesCell(yes bool) cell {
	if yes {
		return cell{text: "yes", style: green}
	}
	return cell{text: "no", style: red}
}

// previewApply says who gains and loses by a dry run; nil if it changes nothing.
func previewApply(
	ctx context.Context, c *cli, dryRun *iapmeshv1.ApplyResponse, requests uint32,
) (*access.Preview, error) {
	if !slices.ContainsFunc(dryRun.Changes,
		func(ch *iapmeshv1.ResourceChange) bool { return ch.Action != "unchanged" }) {
		return nil, nil
	}
	mesh, err := c.mesh(ctx, searchForDiff)
	if err != nil {
		return nil, err
	}
	waiting := c.await("who gains and loses access")
	defer waiting.stop()
	return mesh.Preview(ctx, dryRun, requests)
}

// withinTimeout lets --timeout limit all of a command, and not only each of its calls, if the flag is given.
func withinTimeout(c *cli, run func(*cobra.Command, []string) error) func(*cobra.Command, []string) error {
	return func(cmd *cobra.Command, args []string) error {
		if !cmd.Flags().Changed("timeout") {
			return run(cmd, args)
		}
		ctx, cancel := context.WithTimeout(cmd.Context(), c.timeout)
		defer cancel()
		cmd.SetContext(ctx)
		err := run(cmd, args)
		if fault.Is(err, fault.Unavailable) && errors.Is(ctx.Err(), context.DeadlineExceeded) {
			return hint(fmt.Errorf("not finished within %s: %w", c.timeout, err), "Give a longer --timeout.")
		}
		return err
	}
}

// usersShown is how many users of one effect a table lists, unless it is wide.
const usersShown = 10

func previewRows(t *table, p *access.Preview) {
	if p == nil {
		return
	}
	t.line("")
	t.styled(bold, "%s", p.Headline)
	for _, list := range []struct {
		title   string
		style   style
		effects []access.Effect
	}{{"Who gains", green, p.Gains}, {"Who loses", red, p.Losses}, {"Who may gain or lose", yellow, p.Unclear}} {
		for _, e := range list.effects {
			t.line("")
			t.styled(list.style, "%s access to %s", list.title, e.Route)
			t.fields("  before", e.Before, "  after", e.After, "  for example", e.Example)
			for _, who := range e.Anybody {
				t.row("  who", who)
			}
			for i, u := range e.Users {
				if i == usersShown && !t.wide {
					t.row("  who", cell{text: fmt.Sprintf("%d others (-o wide)", len(e.Users)-i), style: dim})
					break
				}
				if u.Requests > 0 {
					u.Name += fmt.Sprintf(" (%s, the last at %s)", phrase.Count(u.Requests, "recorded request"),
						u.Last.UTC().Format(time.RFC3339))
				}
				t.row("  who", u.Name)
			}
		}
	}
	if p.How != "" {
		t.line("")
		t.styled(dim, "%s", p.How)
	}
	for _, note := range p.Notes {
		t.styled(yellow, "%s", note)
	}
}
