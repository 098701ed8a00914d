package auditcmd

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/spf13/cobra"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/auditread"
	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/internal/text/spelling"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// AuditCommands returns the commands that read and verify the audit log.
func AuditCommands(c *cli.Context) []*cobra.Command {
	return []*cobra.Command{
		newAuditQueryCommand(c), newAuditVerifyCommand(c), newAuditAcceptLossCommand(c),
		newAuditRecordingCommand(c), newAuditRecordingsCommand(c),
	}
}

// auditFilter holds the flags that select audit records.
type auditFilter struct {
	req          iapmeshv1.QueryRequest
	since, until string
	node         string
	aggregator   string
	membership   string
}

func newAuditQueryCommand(c *cli.Context) *cobra.Command {
	var f auditFilter
	cmd := &cobra.Command{
		Use: "query audit [TEXT]", Short: "Search the audit log for access decisions, sign-ins and changes",
		Long: `Search the audit log for access decisions, sign-ins and administrative changes. Records are
listed oldest first.

  --key NAME        what was done under every key of that name, including refused attempts
  --user EMAIL      what the user did, and what was done to the user
  --decision deny   refused requests, sign-ins, joins and administrative calls
  --kind change     every change, with its source address
  --action NAME     one action, such as access.approve, as named in -o wide and -o csv

On a terminal, the output is a table with one row for each request, and long values are truncated.
With -o wide, or in a pipe, each record is printed in full on its own line. --limit counts records,
and a request can have several. With --follow, a request gets a second row if it is refused or fails
after its row was printed.

If the answer may be incomplete, a warning on standard error says what is missing.

TEXT matches a user, device, request ID, session ID, source address, path, SSH fleet server, or a
key's name or ID. Request and session IDs can be shortened to 8 characters. With --kind event, TEXT
also matches part of a statement or command, ignoring case. Recorded content and the literals in
statements with masked=true are never searched; owners can read them with "iapmesh export recording".

Times can be absolute (2026-11-24T09:00:00Z) or relative to now (15m, 36h).

To export records to a SIEM or a script, use -o json, which prints one record per line:
{"id": "NODE/RUN/NUMBER", "record": {…}}. With -o csv, each record is one row, and values that a
spreadsheet would treat as formulas are prefixed with an apostrophe.

Kinds: decision, outcome, sign_in, sign_out, groups (a signed-in user's groups), join, rotation,
revocation, admin, refusals, run (a node started), gap (a node lost records), and forged (a node wrote
a record it is not authorized to write). Events, such as chunks of a session recording, are shown
only with --kind event. --kind change selects the changes among the kinds admin, rotation,
revocation and join.

Every search is itself recorded, with your name and the filter. These records are shown only with
--kind search.`,
		Example: `  iapmesh query audit --decision deny --follow
  iapmesh query audit 4f1c20b7
  iapmesh query audit --route billing --path /admin --source 203.0.113.0/24
  iapmesh query audit --user ana@example.com --since 24h
  iapmesh query audit --kind change --since 168h --limit 0 -o wide
  iapmesh query audit --action access.approve --since 90d
  iapmesh query audit --device laptops/C02XK1
  iapmesh query audit --route billing --errors --since 1h
  iapmesh query audit --kind event --since 24h "drop table"
  iapmesh query audit --kind event --since 24h web-5
  iapmesh query audit --membership 3f9c21ab --limit 0
  iapmesh query audit --key us-east-proxies --limit 0 -o json
  iapmesh query audit --route billing --since 720h --limit 0 -o csv > billing.csv`,
		RunE: func(cmd *cobra.Command, args []string) error {
			if len(args) > 0 {
				f.req.Text = args[0]
			}
			f.req.Newest = f.req.Limit > 0

			query := queryAudit
			if cmd.Flags().Changed("membership") {
				query = func(ctx context.Context, c *cli.Context, f *auditFilter) (int, error) {
					return queryMembership(ctx, c, cmd, f)
				}
			}
			shown, err := query(cmd.Context(), c, &f)

			if err == nil && shown == 0 && c.Output == "table" && !f.req.Follow {
				c.Note("No matching records. New records take a few seconds to arrive.")
				if slices.Contains(auditread.Actions(), f.req.Text) {
					c.Note("To search for this action, use --action %s.", f.req.Text)
				} else if f.req.Text != "" && f.req.Kind == "" {
					c.Note("To search statements and commands, add --kind event.")
				}
			}
			if err == nil && shown == 0 && !f.req.Follow {
				for _, text := range c.FilterHints(cmd.Context(), f.req.User, f.req.Route) {
					c.Note("%s", text)
				}
			}

			if err == nil && shown == int(f.req.Limit) && f.req.Newest && !cmd.Flags().Changed("limit") {
				text := fmt.Sprintf("Only the newest %d records are shown. Use --limit 0 to show all.", shown)
				c.Note("%s", text)
				if c.Output == "csv" {
					return auditread.WriteCSVIncomplete(c.Stdout, time.Now(), text)
				}
			}
			return err
		},
	}

	flags := cmd.Flags()
	flags.StringVar(&f.req.User, "user", "", "filter by the user who acted or was acted on: `SUBJECT` or email")
	flags.StringVar(&f.req.Route, "route", "", "filter by `ROUTE`")
	flags.StringVar(&f.req.Device, "device", "", "filter by managed device: `AUTHORITY/ID`")
	flags.StringVar(&f.req.Region, "region", "", "filter by the `REGION` of the node that wrote the record")
	flags.BoolVar(&f.req.Errors, "errors", false, "show only requests that ended with a 5xx status")
	flags.BoolVar(&f.req.RateLimited, "rate-limited", false, "show only requests over a route's rate limit")
	flags.StringVar(&f.req.Decision, "decision", "", "filter by `DECISION`: allow or deny")
	flags.StringVar(&f.req.ProvisioningKey, "key", "", "filter by provisioning or service `KEY`: one ID, "+
		"or all keys with this name")
	flags.StringVar(&f.node, "node", "", "filter by `NODE`")
	flags.StringVar(&f.req.Kind, "kind", "", "filter by record `KIND`")
	flags.StringVar(&f.req.Action, "action", "", "filter by `ACTION`, such as access.approve")
	flags.StringVar(&f.req.RequestId, "request", "", "filter by request `ID`, as shown on error pages")
	flags.StringVar(&f.membership, "membership", "",
		"show the access request with this `ID` and everything the user did during the membership")
	flags.StringVar(&f.req.SessionId, "session", "", "filter by session `ID`")
	flags.StringVar(&f.req.SourceAddress, "source", "", "filter by source IP `ADDRESS` or network")
	flags.StringVar(&f.req.Path, "path", "", "filter by `PATH`, including subpaths")
	flags.StringVar(&f.since, "since", "", "show records at or after this `TIME`")
	flags.StringVar(&f.until, "until", "", "show records before this `TIME`")
	flags.Uint32VarP(&f.req.Limit, "limit", "n", 100, "maximum number of recent records to show; 0 for all")
	flags.BoolVarP(&f.req.Follow, "follow", "f", false, "stream new records as they arrive")
	flags.StringVar(&f.aggregator, "aggregator", "", "query only this aggregator `NODE` (default: all)")
	return cmd
}

// queryAudit prints the matching audit records and returns their number.
func queryAudit(ctx context.Context, c *cli.Context, f *auditFilter) (shown int, err error) {
	if d := f.req.Decision; d != "" && d != audit.Allow && d != audit.Deny {
		return 0, cli.Usagef("--decision %.40q: expected allow or deny", d)
	}
	if d := f.req.Device; d != "" && !strings.Contains(d, "/") {
		return 0, cli.Usagef("--device %.80q: expected AUTHORITY/ID, such as laptops/C02XK1", d)
	}
	for flag, id := range map[string]string{"request": f.req.RequestId, "session": f.req.SessionId} {
		if id != "" && len(id) < audit.ShortID {
			return 0, cli.Usagef("--%s %q: specify at least the first %d characters", flag, id, audit.ShortID)
		}
	}
	if err := spelling.OfUser(f.req.User).Check(); err != nil && strings.ContainsAny(f.req.User, "/@") {
		c.Note("warning: --user: %v", err) // only a warning, because a record may still contain this name
	}

	now := time.Now()
	if f.req.From, err = cli.ParseTime("since", f.since, now); err != nil {
		return 0, err
	}
	if f.req.To, err = cli.ParseTime("until", f.until, now); err != nil {
		return 0, err
	}
	if f.req.From != nil && f.req.To != nil && !f.req.From.AsTime().Before(f.req.To.AsTime()) {
		c.Note("warning: the range is empty because --until is not later than --since. --until is exclusive: to " +
			"cover a whole day, set it to the next day.")
	}

	status, fromLeader, err := c.StatusForSearch(ctx, &iapmeshv1.GetStatusRequest{})
	if err != nil {
		return 0, err
	}
	aggregators, err := cli.PickAggregators(status, f.aggregator)
	if err != nil {
		return 0, err
	}
	if f.node != "" {
		if f.req.Node, err = resolveLogNode(c, status, f.node); err != nil {
			return 0, err
		}
	}

	plan, err := planSearch(ctx, c, status, aggregators, &f.req)
	if err != nil {
		return 0, cli.HintNotFound("keys", err)
	}
	for _, text := range plan.Unknown {
		c.Note("warning: %s", text)
	}
	for _, text := range auditread.FilterWarnings(&f.req) {
		c.Note("%s", text)
	}

	records, err := newRecordPrinter(ctx, c, &f.req, status)
	if err != nil {
		return 0, err
	}

	var request []*iapmeshv1.QueryResponse
	explains := f.req.RequestId != "" && c.Output == "table" && !f.req.Follow
	gaps := coverageGaps{c: c, plan: plan}
	if f.req.Follow { // without --follow, print the warnings last so that long output does not bury them
		if err := gaps.reportSince(time.Now()); err != nil {
			return 0, err
		}
	}
	if f.req.Follow && fromLeader {
		if err := warnOfSilentProxies(c, status, &f.req); err != nil {
			return 0, err
		}
	}

	var streaming sync.WaitGroup
	streamCtx, stopStream := context.WithCancel(ctx)
	streaming.Go(func() { records.stream(streamCtx) })

	err = c.AskAggregators(ctx, aggregators, plan.Request, func(r *iapmeshv1.QueryResponse) error {
		if r.Coverage != nil {
			gaps.add(r.Coverage)
			if f.req.Follow {
				return gaps.report()
			}
			return nil
		}

		shown++
		gaps.observe(r)
		if explains {
			request = append(request, r)
			return nil
		}
		return records.print(r)
	})
	stopStream()
	streaming.Wait()

	// Mark the CSV file itself, because it outlives the error and the exit status.
	if err != nil && c.Output == "csv" {
		err = errors.Join(err, auditread.WriteCSVIncomplete(c.Stdout, now, err.Error()))
	}
	if explains {
		err = errors.Join(records.explain(request), err)
	} else {
		err = errors.Join(err, records.finish())
	}
	err = errors.Join(err, gaps.report())

	switch {
	case err != nil || f.req.Follow:
	case fromLeader:
		err = warnOfSilentProxies(c, status, &f.req)
	case c.Output == "csv": // mark the CSV file itself, because it outlives the no-leader warning
		err = auditread.WriteCSVIncomplete(c.Stdout, now, "no leader responded: the newest records may be missing")
	}
	if err == nil && shown == 0 && f.req.RequestId != "" {
		err = cli.RequestNotFound(f.req.RequestId)
	}
	return shown, err
}

// resolveLogNode returns the ID of the node whose audit log --node selects. It prints a note if other nodes
// have the same name.
func resolveLogNode(c *cli.Context, s *iapmeshv1.Status, ref string) (id string, err error) {
	found := cli.FindNode(s, ref)
	if found == nil {
		return "", cli.Hint(fault.New(fault.NotFound, "no node %q", ref), "iapmesh status lists the nodes.")
	}
	others := 0
	for _, n := range s.Nodes {
		if n != found && n.Node.Name == ref {
			others++
		}
	}
	if others > 0 {
		c.Note("This covers only node %s, not %s with the same name. To find their IDs: iapmesh get nodes "+
			"--all -o json",
			found.Node.Id, phrase.Count(others, "other node"))
	}
	return found.Node.Id, nil
}
