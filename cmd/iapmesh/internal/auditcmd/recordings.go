package auditcmd

import (
	"context"
	"time"

	"github.com/spf13/cobra"

	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/internal/auditread/recordings"
	"github.com/iapmesh/iapmesh/internal/auditread/replay"
	"github.com/iapmesh/iapmesh/internal/fault"
)

// maxRecordings bounds --limit of "audit recordings".
const maxRecordings = 2000

func newAuditRecordingsCommand(c *cli.Context) *cobra.Command {
	var f recordings.Filter
	var since, until string
	cmd := &cobra.Command{
		Use: "get recordings", Short: "List the requests that have a recording, the newest first",
		Long: `List the requests that have a recording: terminals, commands, connections to databases, and calls of
tools. The list has no content, so every administrator may read it. Owners read a recording with
"iapmesh export recording ID".

A time is written like 2026-11-24T09:00:00Z, or as how long ago: 15m, 36h. If an aggregator does not answer,
the command lists what the others have, and then fails.`,
		Example: `  iapmesh get recordings --user ana@example.com --since 24h
  iapmesh get recordings --route fleet --server web-1 -o json`,
		RunE: func(cmd *cobra.Command, _ []string) (err error) {
			if f.Limit < 1 || f.Limit > maxRecordings {
				return cli.Usagef("--limit %d: want 1 to %d", f.Limit, maxRecordings)
			}
			now := time.Now()
			if f.From, err = cli.ParseTime("since", since, now); err != nil {
				return err
			}
			if f.To, err = cli.ParseTime("until", until, now); err != nil {
				return err
			}
			if f.From != nil && f.To != nil && !f.From.AsTime().Before(f.To.AsTime()) {
				return cli.Usagef("--since must be before --until: no time is between them")
			}
			return listRecordings(cmd.Context(), c, f)
		},
	}
	flags := cmd.Flags()
	flags.StringVar(&f.User, "user", "", "only recordings of this user: `SUBJECT` or e-mail address")
	flags.StringVar(&f.Route, "route", "", "only recordings of this `ROUTE`")
	flags.StringVar(&f.Server, "server", "",
		"only recordings at this `SERVER`: its host, the first label, or the upstream; also as HOST:PORT")
	flags.StringVar(&since, "since", "", "only recordings that began at this `TIME` or later")
	flags.StringVar(&until, "until", "", "only recordings that began before this `TIME`")
	flags.IntVarP(&f.Limit, "limit", "n", 50, "show about this many of the newest recordings")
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
			t.Row(r.RequestID, r.Time.UTC().Format(time.RFC3339), r.User, r.Route, r.Server, r.Account, r.Kind, length)
		}
	}); err != nil {
		return err
	}
	if !page.Older.IsZero() {
		c.Note("Older recordings may match. To go on, add --until %s", page.Older.UTC().Format(time.RFC3339Nano))
	}
	for _, text := range page.Missing {
		c.Note("%s", text)
	}
	if len(page.Missing) > 0 {
		return fault.New(fault.Unavailable, "the list may be incomplete")
	}
	return warnOfSilentProxies(c, status, "")
}

// noRecordingText explains an empty page, which may cover only a part of the audit log.
func noRecordingText(page *recordings.Page) string {
	if !page.Older.IsZero() || len(page.Missing) > 0 {
		return "Only a part of the audit log was searched, and that part has no matching recording."
	}
	return "No recording matches. A new one arrives after some seconds."
}
