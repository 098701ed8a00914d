package auditcmd

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/verify"
	"github.com/iapmesh/iapmesh/cluster/health"
	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/internal/atomicfile"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/internal/text/shell"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// verifyFlags holds the flags that select what to verify.
type verifyFlags struct {
	node, aggregator string
	bookmarks        string // the checkpoint file from --continue
	full             bool
}

// scopeArgs returns the command-line flags that make another command find the same losses.
func (f verifyFlags) scopeArgs() (flags string) {
	if f.node != "" {
		flags += " --node " + shell.Quote(f.node)
	}
	if f.bookmarks != "" {
		flags += " --continue " + shell.Quote(f.bookmarks)
	}
	return flags
}

func newAuditVerifyCommand(c *cli.Context) *cobra.Command {
	var f verifyFlags
	cmd := &cobra.Command{
		Use: "verify audit", Short: "Check the audit log for tampering and missing records",
		Long: `Download the audit logs from the aggregators and verify locally that no records are missing or
modified. Each node signs its own log and reports its position to the leader, so you do not have to
trust the aggregators. The command first waits up to 15 seconds for the aggregators to catch up.

The exit status is 1 if:

  - A record was modified or lost.
  - A trusted node wrote a record it is not authorized to write.
  - Records are missing that may be on an aggregator that was not read.
  - The end of a log cannot be verified, because its node is not reporting, cannot reach an
    aggregator, or left the mesh without a clean shutdown.

An owner can acknowledge lost records, or a former node's unknown end, with "iapmesh accept-loss".

A log that lacks only its final records, for example after a node was killed, is reported as a
"missing end" with a time range ("missing_ends" in JSON). Modified records, and records that
disappeared after being stored, are never reported this way.

An unknown end does not fail verification if the node ran 0.3 or older, or if it was a proxy removed
by its key's --leave-after and every record it reported is stored. The output then starts with
"incomplete" instead of "verified" and "complete" is false in JSON, but the exit status is 0. Large
numbers of unknown ends are summarized on one line; the JSON output lists them all.

Records deleted by retention (audit.keep or audit.keep_bytes) are listed but do not affect the exit
status.

Use --continue to verify only records added since the last run with the same checkpoint file. This
does not detect later changes to older records, so add --full periodically.

Use --full to read every record, even with --continue, and to check that searches do not hide any:
each aggregator rebuilds and compares its index, and the command searches for a random sample of
records. The exit status is then also 1 if an aggregator does not respond or has a damaged file.
Damaged files are restored immediately if a replica exists.`,
		Example: "  iapmesh verify audit\n  iapmesh verify audit --node px-1 -o json\n" +
			"  iapmesh verify audit --continue verified.json\n  iapmesh verify audit --continue verified.json --full",
		RunE: func(cmd *cobra.Command, _ []string) error {
			proof, status, err := verifyAudit(cmd.Context(), c, f)
			if err != nil {
				return err
			}

			err = c.Print(proof, func(t *cli.Table) { verifiedTable(t, status, proof) })
			if proof.OK && proof.LossID != "" && len(unexpectedLosses(proof)) > 0 {
				c.Note("%s", acceptAdvice(proof, f))
			}
			return errors.Join(err, proofError(proof, f))
		},
	}

	cmd.Flags().StringVar(&f.node, "node", "", "verify only the log of this `NODE`")
	cmd.Flags().StringVar(&f.aggregator, "aggregator", "", "query only this aggregator `NODE` (default: all)")
	cmd.Flags().StringVar(&f.bookmarks, "continue", "",
		"resume from the checkpoint in `FILE`, and update it afterward")
	cmd.Flags().BoolVar(&f.full, "full", false, "read every record and verify each aggregator's index")
	return cmd
}

// verifyAudit verifies the audit log. A failed verification is reported in the Proof, not as an error.
func verifyAudit(ctx context.Context, c *cli.Context, f verifyFlags) (*verify.Proof, *iapmeshv1.Status, error) {
	status, err := c.Status(ctx)
	if err != nil {
		return nil, nil, err
	}
	aggregators, err := cli.PickAggregators(status, f.aggregator)
	if err != nil {
		return nil, nil, err
	}

	check := verify.Check{Full: f.full, Index: func(n *iapmeshv1.Node) iapmeshv1.AuditIndexServiceClient {
		return iapmeshv1.NewAuditIndexServiceClient(c.NodeConn(n))
	}}
	check.Copies = cli.UsesAuditStore(status)

	var unknownNode error
	if f.node != "" {
		check.Only, unknownNode = resolveLogNode(c, status, f.node)
		// A node that the mesh no longer has a record of can be selected only by ID.
		if unknownNode != nil && !strings.HasPrefix(f.node, "n-") {
			return nil, nil, unknownNode
		}
		check.Only = cmp.Or(check.Only, f.node)
	}

	if check.Accepted, err = acceptedLosses(ctx, c); err != nil {
		return nil, nil, err
	}
	admins, err := cli.Unary(ctx, c, iapmeshv1.AdminServiceClient.ListAdmins, &iapmeshv1.ListAdminsRequest{})
	if err != nil {
		return nil, nil, err
	}
	check.Admins = admins.Admins

	err = check.AwaitEnds(ctx, func() (_ *iapmeshv1.Status, err error) {
		status, err = c.Status(ctx)
		return status, err
	})
	if err != nil {
		return nil, nil, err
	}

	for _, n := range aggregators {
		check.Aggregators = append(check.Aggregators,
			verify.Source{Node: n, Client: iapmeshv1.NewAuditServiceClient(c.NodeConn(n))})
	}

	if f.bookmarks != "" {
		// Lock the file so that a concurrent run cannot overwrite this run's results.
		unlock, err := atomicfile.Lock(os.OpenFile(f.bookmarks+".lock", os.O_CREATE|os.O_RDWR, 0o600))
		if err != nil {
			return nil, nil, fmt.Errorf("lock %s: %w", f.bookmarks, err)
		}
		defer unlock() //nolint:errcheck // the lock ends with the process
		if check.Bookmarks, err = verify.ReadBookmarks(f.bookmarks, status.MeshId); err != nil {
			return nil, nil, err
		}
	}

	waiting := c.Await("the audit logs")
	meter := &verifyMeter{stderr: c.Stderr, inPlace: cli.IsTerminal(c.Stderr), waiting: waiting, name: cli.NodeNames(status)}
	check.Progress = meter.show
	proof := check.Prove(ctx)
	meter.end()

	if unknownNode != nil && len(proof.Runs)+len(proof.Forgotten) == 0 {
		return nil, nil, unknownNode
	}
	// Add the nodes that the mesh no longer has a record of, so that the output shows their names.
	for id, name := range proof.Forgotten {
		status.Nodes = append(status.Nodes, &iapmeshv1.NodeStatus{Node: &iapmeshv1.Node{Id: id, Name: name}})
	}

	if err = ctx.Err(); err == nil && check.Bookmarks != nil {
		if err := check.Bookmarks.Write(f.bookmarks); err != nil && proof.OK {
			proof.OK, proof.Complete = false, false
			proof.Err, proof.Advice = err, "The log passed verification, but the next run cannot resume "+
				"from this point."
		} else if err != nil {
			c.Note("warning: %s", err)
		}
	}
	return proof, status, err
}

// verifyMeter shows the progress of a verification. On a terminal it overwrites a single line; otherwise it
// prints periodically.
type verifyMeter struct {
	stderr  io.Writer
	inPlace bool
	waiting *cli.WaitNotice
	name    func(id string) string
	shownAt time.Time
}

func (m *verifyMeter) show(p verify.Progress) {
	if time.Since(m.shownAt) < time.Second/5 {
		return
	}
	m.shownAt = time.Now()

	text := fmt.Sprintf("%s read, now reading %.30s", phrase.Count(p.Records, "record"), m.name(p.Node))
	switch {
	case p.Sample:
		text = fmt.Sprintf("searching at %.30s: %d of %d records", m.name(p.Aggregator), p.Done, p.Of)
	case p.Aggregator != "":
		text = fmt.Sprintf("checking the index of %.30s: %d of %d files", m.name(p.Aggregator), p.Done, p.Of)
	}

	if !m.inPlace {
		m.waiting.SetCause(errors.New(text))
		return
	}
	m.waiting.Stop()
	cli.ControlTerminal(m.stderr, "\r\x1b[K")
	fmt.Fprint(m.stderr, text)
}

func (m *verifyMeter) end() {
	m.waiting.Stop()
	if m.inPlace && !m.shownAt.IsZero() {
		cli.ControlTerminal(m.stderr, "\r\x1b[K")
	}
}

func verifiedTable(t *cli.Table, status *iapmeshv1.Status, result *verify.Proof) {
	records, earlier, nodes := uint64(0), uint64(0), map[string]bool{}
	var stores []string
	for _, a := range result.Aggregators {
		if a.Error == "" {
			stores = append(stores, a.Name)
		}
	}
	for _, run := range result.Runs {
		records, earlier = records+run.Records-run.Earlier, earlier+run.Earlier
		nodes[run.Node] = true
	}

	what := "record"
	if earlier > 0 {
		what = "new record"
	}
	stored := fmt.Sprintf("%s of %s, stored by %s", phrase.Count(records, what), phrase.Count(len(nodes), "node"),
		strings.Join(stores, ", "))
	switch {
	case result.Complete:
		t.Styled(cli.Green, "verified: %s", stored)
	case result.OK:
		t.Styled(cli.Yellow, "incomplete: %s. Unchanged: %s", verify.EndsText(result.OpenEnds), stored)
	default:
		t.Styled(cli.Red, "NOT VERIFIED: %s", result.Err)
	}

	if len(result.Forgotten) > 0 {
		t.Line("known only from the audit log, after a restore or lost commits: %s (%s)",
			phrase.Count(len(result.Forgotten), "node"), health.Some(slices.Sorted(maps.Values(result.Forgotten))))
	}
	missingEndLines(t, result.MissingEnds)
	endLines(t, result.OpenEnds)
	if earlier > 0 {
		t.Styled(cli.Yellow, "not read again: %s that earlier checks have covered. A change to them since %s may be "+
			"unnoticed", phrase.Count(earlier, "older record"), phrase.Time(result.ReadAt))
	}

	for _, a := range result.Aggregators {
		if a.Error != "" {
			t.Styled(cli.Yellow, "%s", a.Error)
		}
		if a.Lacks > 0 && cli.UsesAuditStore(status) {
			t.Styled(cli.Yellow, "%s lacks %s that another aggregator has. Unless it is still copying, its store is "+
				"damaged: see iapmesh verify audit --aggregator %[1]s", a.Name, phrase.Count(a.Lacks, "record"))
		}
	}

	runs := listedRuns(result.Runs, vanishedNodes(result.Losses))
	for _, f := range (audit.Report{Runs: runs}).Findings() {
		if f.Lost {
			continue
		}
		style := cli.Dim
		if f.Alarming() {
			style = cli.Red
		}
		t.Line("  %s", t.Paint(style, f.String()))
	}

	gapLines(t, status, result.Runs)
	lossTable(t, status, result)

	for _, s := range result.Searches {
		t.Line("%s: checked the index of %s, and searched for %s", s.Name, phrase.Count(s.Files, "file"),
			phrase.Count(s.Searched, "record"))
		for _, name := range s.Wrong {
			t.Styled(cli.Red, "  the index of %s was wrong", name)
		}
		for _, id := range s.Hidden {
			t.Styled(cli.Red, "  a search did not return %s", id)
		}
	}

	if n := len(result.Runs) - len(runs); n > 0 {
		t.Styled(cli.Dim, "not shown: %s from former nodes. Use -o json to list all runs, ends and losses",
			phrase.Count(n, "run"))
	}

	t.Line("")
	t.Head("NODE", "RUN", "RECORDS", "VERIFIED", "FINDINGS", "+COUNTERSIGNED", "+GAPS")
	name := cli.NodeNames(status)
	for _, run := range runs {
		findings := cli.Cell{Text: "none", Style: cli.Green}
		if len(run.Findings) > 0 {
			findings = cli.Cell{Text: fmt.Sprint(len(run.Findings)), Style: cli.Yellow}
		}
		t.Row(name(run.Node), run.Run, run.Records, run.Proved, findings, run.Countersigned, run.Gaps)
	}
}
