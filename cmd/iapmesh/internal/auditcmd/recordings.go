package auditcmd

import (
	"context"
	"time"

	"github.com/spf13/cobra"

	"github.com/iapmesh/iapmesh/audit/replay"
	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/node/access/recordings"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// maxRecordings is the maximum --limit of "get recordings".
const maxRecordings = 2000

func newAuditRecordingsCommand(c *cli.Context) *cobra.Command {
	var f recordings.Filter
	var since, until string
	cmd := &cobra.Command{
		Use: "get recordings", Short: "List session recordings, newest first",
		Long: `List recordings of terminal sessions, commands, database connections and tool calls. The list
contains only metadata, so any administrator can view it. Owners can read a recording with
"iapmesh export recording ID".

Times can be absolute (2026-11-24T09:00:00Z) or relative to now (15m, 36h). If an aggregator does not
respond, the command lists the other aggregators' results and then fails.`,
		Example: `  iapmesh get recordings --user ana@example.com --since 24h
  iapmesh get recordings --route fleet --server web-1 -o json`,
		RunE: func(cmd *cobra.Command, _ []string) (err error) {
			if f.Limit < 1 || f.Limit > maxRecordings {
				return cli.Usagef("--limit %d: expected 1 to %d", f.Limit, maxRecordings)
			}

			now := time.Now()
			if f.From, err = cli.ParseTime("since", since, now); err != nil {
				return err
			}
			if f.To, err = cli.ParseTime("until", until, now); err != nil {
				return err
			}
			if f.From != nil && f.To != nil && !f.From.AsTime().Before(f.To.AsTime()) {
				return cli.Usagef("--since must be before --until")
			}
			return listRecordings(cmd.Context(), c, f)
		},
	}

	flags := cmd.Flags()
	flags.StringVar(&f.User, "user", "", "filter by user: `SUBJECT` or email address")
	flags.StringVar(&f.Route, "route", "", "filter by `ROUTE`")
	flags.StringVar(&f.Server, "server", "",
		"filter by `SERVER`: host name, first DNS label, upstream or HOST:PORT")
	flags.StringVar(&since, "since", "", "show recordings that started at or after this `TIME`")
	flags.StringVar(&until, "until", "", "show recordings that started before this `TIME`")
	flags.IntVarP(&f.Limit, "limit", "n", 50, "approximate number of recent recordings to show")
	return cmd
}

func listRecordings(ctx context.Context, c *cli.Context, f recordings.Filter) error {
	mesh, err := c.AccessMesh(ctx, time.Minute)
	if err != nil {
		return err
	}
	status, err := c.Status(ctx)
	if err != nil {
		return err
	}

	page, err := recordings.List(ctx, mesh, f)
	if err != nil {
		return err
	}

	if err := c.Print(page, func(t *cli.Table) {
		if len(page.Recordings) == 0 {
			c.Note("%s", noRecordingText(page))
			return
		}
		t.Head("REQUEST", "BEGAN", "USER", "ROUTE", "SERVER", "ACCOUNT", "KIND", "LENGTH")
		for _, r := range page.Recordings {
			length := ""
			if r.DurationMS > 0 {
				length = replay.Clock(time.Duration(r.DurationMS) * time.Millisecond)
			}
			t.Row(r.RequestID, phrase.Time(r.Time), r.User, r.Route, r.Server, r.Account, r.Kind, length)
		}
	}); err != nil {
		return err
	}

	if !page.Older.IsZero() {
		c.Note("Older recordings may match. To continue, add --until %s", page.Older.UTC().Format(time.RFC3339Nano))
	}
	for _, text := range page.Missing {
		c.Note("%s", text)
	}
	if len(page.Missing) > 0 {
		return fault.New(fault.Unavailable, "the list may be incomplete")
	}
	return warnOfSilentProxies(c, status, new(iapmeshv1.QueryRequest))
}

// noRecordingText returns the message for an empty page, which may cover only part of the audit log.
func noRecordingText(page *recordings.Page) string {
	if !page.Older.IsZero() || len(page.Missing) > 0 {
		return "No matching recordings were found, but only part of the audit log was searched."
	}
	return "No matching recordings. New recordings take a few seconds to arrive."
}
