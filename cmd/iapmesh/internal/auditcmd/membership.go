package auditcmd

import (
	"context"
	"errors"
	"slices"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/auditread"
	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/node/access"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// queryMembership prints the history of a request for a temporary group, and everything that the user did as
// a member. It returns the number of records printed.
func queryMembership(ctx context.Context, c *cli.Context, cmd *cobra.Command, f *auditFilter) (int, error) {
	if other := otherFilter(cmd, f); other != "" {
		return 0, cli.Usagef("--membership shows all activity under an access request: remove %s", other)
	}

	mesh, err := c.AccessMesh(ctx, 0)
	if err != nil {
		return 0, err
	}
	trail, err := mesh.Trail(ctx, f.membership)
	if err != nil {
		return 0, cli.Hint(err, "To list recent memberships: iapmesh get memberships. For the full history: "+
			"iapmesh query audit --kind admin -o wide")
	}

	status, err := c.Status(ctx)
	if err != nil {
		return 0, err
	}
	aggregators, err := cli.PickAggregators(status, "")
	if err != nil {
		return 0, err
	}

	var found []access.Record
	var incomplete error
	for _, req := range trail.Queries() {
		err := c.AskAggregators(ctx, aggregators, req, func(r *iapmeshv1.QueryResponse) error {
			record, err := audit.Decode(r.Record)
			if err == nil && !access.OfTerminal(&record) {
				found = append(found, access.Record{ID: r.Id, Record: record})
			}
			return err
		})
		if incomplete == nil {
			incomplete = err
		}
	}
	for _, text := range trail.Missing {
		if incomplete == nil {
			incomplete = errors.New(text)
		}
	}

	found = trail.Select(found)
	if limit := int(f.req.Limit); limit > 0 && len(found) > limit {
		found = found[len(found)-limit:]
	}

	printer, err := newRecordPrinter(ctx, c, &f.req, status)
	if err != nil {
		return 0, err
	}
	for _, r := range found {
		if err := printer.print(&iapmeshv1.QueryResponse{Id: r.ID, Record: r.AppendJSON(nil)}); err != nil {
			return 0, err
		}
	}
	if err := printer.finish(); err != nil {
		return 0, err
	}

	// Mark the CSV file itself, because it outlives the error and the exit status.
	if incomplete != nil && c.Output == "csv" {
		incomplete = errors.Join(incomplete, auditread.WriteCSVIncomplete(c.Stdout, time.Now(), incomplete.Error()))
	}
	return len(found), errors.Join(incomplete, warnOfSilentProxies(c, status, new(iapmeshv1.QueryRequest)))
}

// otherFilter returns the name of a flag or argument that --membership would ignore, or "" if there is none.
func otherFilter(cmd *cobra.Command, f *auditFilter) (name string) {
	if f.req.Text != "" {
		name = "TEXT"
	}
	cmd.LocalNonPersistentFlags().VisitAll(func(flag *pflag.Flag) {
		if flag.Changed && !slices.Contains([]string{"membership", "limit"}, flag.Name) {
			name = "--" + flag.Name
		}
	})
	return name
}
