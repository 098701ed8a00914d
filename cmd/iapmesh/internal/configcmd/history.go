package configcmd

import (
	"cmp"
	"context"
	"encoding/hex"
	"math"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/resource/confighistory"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// Limits on what one row of the history shows without -o wide.
const (
	resourcesShown = 2
	reasonShown    = 60 // bytes
)

// NewHistoryCommand returns the command "iapmesh history".
func NewHistoryCommand(c *cli.Context) *cobra.Command {
	var limit uint32
	var before string
	cmd := &cobra.Command{
		Use: "history [REVISION|TYPE] [NAME]", Short: "List configuration changes, or show the diff of one",
		Long: `List who changed which resources, when and why, newest first. Name a type or a resource to list only
its changes. With a revision, show the diff of that change; "iapmesh undo" reverses it.

The history covers resources such as routes and policies. For secrets, keys and revocations, use
"iapmesh query audit".`,
		Example: "  iapmesh history\n  iapmesh history route/billing\n  iapmesh history 1.48",
		RunE: func(cmd *cobra.Command, args []string) error {
			if len(args) > 0 && strings.IndexAny(args[0], "0123456789") == 0 {
				if len(args) > 1 || before != "" || cmd.Flags().Changed("limit") {
					return cli.Usagef("a revision cannot be combined with a name, --before or --limit")
				}
				return showChange(cmd.Context(), c, args[0])
			}

			req, err := historyRequest(args, before)
			if err != nil {
				return err
			}
			return listChanges(cmd.Context(), c, req, limit)
		},
	}
	cmd.Flags().Uint32Var(&limit, "limit", 20, "maximum number of changes to list; 0 lists all")
	cmd.Flags().StringVar(&before, "before", "", "list only the changes before this `REVISION`")
	return cmd
}

func historyRequest(args []string, before string) (req *iapmeshv1.ListConfigChangesRequest, err error) {
	req = new(iapmeshv1.ListConfigChangesRequest)
	if len(args) > 0 {
		if req.Kind, err = resource.CanonicalKind(args[0]); err != nil {
			return nil, cli.Usage(err)
		}
	}
	if len(args) > 1 {
		req.Name = args[1]
	}

	if before != "" {
		req.Before, err = parseRevision(before)
	}
	return req, err
}

func parseRevision(text string) (*iapmeshv1.Revision, error) {
	at, err := revision.Parse(text)
	if err != nil {
		return nil, cli.Usage(err)
	}
	return &iapmeshv1.Revision{Epoch: at.Epoch, Index: at.Index}, nil
}

// historyEntry is a configuration change as printed by -o json.
type historyEntry struct {
	Revision      string            `json:"revision"`
	At            time.Time         `json:"at"`
	By            string            `json:"by,omitempty"`
	Reason        string            `json:"reason,omitempty"`
	Restore       bool              `json:"restore,omitempty"`
	Baseline      bool              `json:"baseline,omitempty"`
	DigestBefore  string            `json:"digest_before,omitempty"`
	DigestAfter   string            `json:"digest_after"`
	Resources     []changedResource `json:"resources"`
	ResourceCount uint32            `json:"resource_count"`
}

func newHistoryEntry(change *iapmeshv1.ConfigChange) historyEntry {
	entry := historyEntry{
		Revision: cli.RevisionText(change.Revision), At: change.At.AsTime(), By: change.By,
		Reason: change.Reason, Restore: change.Restore, Baseline: change.Baseline,
		DigestBefore: hex.EncodeToString(change.DigestBefore),
		DigestAfter:  hex.EncodeToString(change.DigestAfter),
		Resources:    []changedResource{}, ResourceCount: change.ResourceCount,
	}
	for _, r := range confighistory.Diff(change) {
		entry.Resources = append(entry.Resources, changedResource{r.Kind, r.Name, r.Action, r.Before, r.After})
	}
	return entry
}

// readChanges fetches pages until it has limit changes, or all changes if limit is 0.
func readChanges(
	ctx context.Context, c *cli.Context, req *iapmeshv1.ListConfigChangesRequest, limit uint32,
) (*iapmeshv1.ListConfigChangesResponse, error) {
	all := new(iapmeshv1.ListConfigChangesResponse)
	req.PageSize = cmp.Or(limit, math.MaxUint32)
	for {
		page, err := cli.Unary(ctx, c, iapmeshv1.ConfigHistoryServiceClient.ListConfigChanges, req)
		if err != nil {
			return nil, err
		}
		all.Changes = append(all.Changes, page.Changes...)
		all.NextBefore, all.EndsAt = page.NextBefore, page.EndsAt

		req.Before = page.NextBefore
		req.PageSize -= uint32(len(page.Changes))
		if req.Before == nil || req.PageSize == 0 {
			return all, nil
		}
	}
}

func listChanges(
	ctx context.Context, c *cli.Context, req *iapmeshv1.ListConfigChangesRequest, limit uint32,
) error {
	list, err := readChanges(ctx, c, req, limit)
	if err != nil {
		return err
	}

	out := struct {
		Changes    []historyEntry `json:"changes"`
		NextBefore string         `json:"next_before,omitempty"`
		EndsAt     string         `json:"ends_at,omitempty"`
	}{Changes: []historyEntry{}}
	for _, change := range list.Changes {
		out.Changes = append(out.Changes, newHistoryEntry(change))
	}
	if list.NextBefore != nil {
		out.NextBefore = cli.RevisionText(list.NextBefore)
	}
	if list.EndsAt != nil {
		out.EndsAt = cli.RevisionText(list.EndsAt)
	}

	return c.Print(out, func(t *cli.Table) { historyRows(t, list) })
}

func historyRows(t *cli.Table, list *iapmeshv1.ListConfigChangesResponse) {
	if len(list.Changes) == 0 {
		t.Line("no changes found")
	} else {
		t.Head("REVISION", "TIME", "BY", "CHANGES", "REASON")
	}

	for _, change := range list.Changes {
		reason, listed := change.Reason, len(change.Resources)
		if !t.Wide {
			reason, listed = phrase.Clip(reason, reasonShown), resourcesShown
		}
		t.Row(cli.RevisionText(change.Revision), phrase.Time(change.At.AsTime()), confighistory.Author(change),
			confighistory.Summary(change, listed), reason)
	}

	if list.NextBefore != nil {
		t.Line("for earlier changes, use --before %s", cli.RevisionText(list.NextBefore))
	}
	if list.EndsAt != nil {
		t.Line("the history ends at revision %s: no earlier configuration is known", cli.RevisionText(list.EndsAt))
	}
}

func readChange(ctx context.Context, c *cli.Context, revisionText string) (*iapmeshv1.ConfigChange, error) {
	at, err := parseRevision(revisionText)
	if err != nil {
		return nil, err
	}

	change, err := cli.Unary(ctx, c, confighistory.Get, &iapmeshv1.GetConfigChangeRequest{Revision: at})
	if fault.Is(err, fault.NotFound) {
		return nil, cli.Hint(err, "To list the changes, run: iapmesh history")
	}
	return change, err
}

func showChange(ctx context.Context, c *cli.Context, revisionText string) error {
	change, err := readChange(ctx, c, revisionText)
	if err != nil {
		return err
	}
	if c.Output != "table" {
		return c.Print(newHistoryEntry(change), nil)
	}

	t := c.StdoutTable()
	t.Fields("revision", cli.RevisionText(change.Revision), "time", phrase.Time(change.At.AsTime()),
		"by", confighistory.Author(change), "reason", change.Reason)
	if change.Baseline {
		t.Line("The history ends here, so the diff shows the whole configuration after this change.")
	}

	t.Line("")
	if err := diffRows(t, confighistory.Diff(change), "before", "after"); err != nil {
		return err
	}
	return t.Flush(c.Stdout)
}
