package main

import (
	"context"
	"crypto/ed25519"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/collect"
	"github.com/iapmesh/iapmesh/internal/fault"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

func newAuditVerifyCommand(c *cli) *cobra.Command {
	var node, aggregator string
	cmd := &cobra.Command{
		Use: "verify", Short: "Check that no record of the audit log is missing or was changed",
		Long: `Fetch the audit logs that the aggregators store, and check on this machine that no record is missing or was
changed. Each node signs its own log, so you need not trust the aggregators.

The exit status is 1 if a record was changed or removed, if a trusted node wrote a record that it may not
write, or if records are missing that an aggregator may have which did not answer. The message says which.
Records of the last second may not be signed yet; this is normal. The findings list records that aggregators
deleted because of audit.keep or audit.keep_bytes. These do not change the exit status.`,
		Example: "  iapmesh audit verify\n  iapmesh audit verify --node px-1 -o json",
		RunE: func(cmd *cobra.Command, _ []string) error {
			return c.verifyAudit(cmd.Context(),
				node, aggregator)
		},
	}
	cmd.Flags().StringVar(&node, "node", "", "only the log of this `NODE`")
	cmd.Flags().StringVar(&aggregator, "aggregator", "", "ask only this aggregator `NODE` (default: all)")
	return cmd
}

func (c *cli) verifyAudit(ctx context.Context, node, aggregator string) error {
	status, err := c.status(ctx)
	if err != nil {
		return err
	}
	aggregators, err := pickAggregators(status, aggregator)
	if err != nil {
		return err
	}
	if node != "" {
		n := findNode(status, node)
		if n == nil {
			return hint(fault.New(fault.NotFound, "no node %q", node), "iapmesh status lists the nodes.")
		}
		node = n.Node.Id
	}
	waiting := c.await("the audit logs")
	defer waiting.stop()
	var nodes []*iapmeshv1.Node
	for _, n := range status.Nodes {
		nodes = append(nodes, n.Node)
	}
	var sources []collect.Source
	for _, n := range aggregators {
		sources = append(sources, collect.Source{Node: n, Client: iapmeshv1.NewAuditServiceClient(nodeConn{leaderConn{c}, n})})
	}
	proof := collect.Prove(ctx, nodes, sources, node)
	waiting.stop()
	if ctx.Err() != nil {
		return ctx.Err()
	}
	return errors.Join(c.print(proof, func(t *table) { verifiedTable(t, status, proof) }), hint(proof.Err, "%s", proof.Advice))
}

func nodeKey(nodes []*iapmeshv1.Node, id string) (ed25519.PublicKey, error) {
	at := slices.IndexFunc(nodes, func(n *iapmeshv1.Node) bool { return n.Id == id })
	if at < 0 {
		return nil, fault.New(fault.NotFound, "the mesh has no node %s", id)
	}
	return nodes[at].PublicKey, nil
}

func verifiedTable(t *table, status *iapmeshv1.Status, result *collect.Proof) {
	records, nodes := uint64(0), map[string]bool{}
	var stores []string
	for _, a := range result.Aggregators {
		if a.Error == "" {
			stores = append(stores, a.Name)
		}
	}
	for _, run := range result.Runs {
		records += run.Records
		nodes[run.Node] = true
	}
	if result.OK {
		t.styled(green, "verified: %s of %s, stored by %s", plural(records, "record"), plural(len(nodes), "node"),
			strings.Join(stores, ", "))
	} else {
		t.styled(red, "NOT VERIFIED: %s", result.Err)
	}
	for _, a := range result.Aggregators {
		if a.Error != "" {
			t.styled(yellow, "%s", a.Error)
		}
	}
	for _, f := range (audit.Report{Runs: result.Runs}).Findings() {
		style := dim
		if f.Alarming() {
			style = red
		}
		t.line("  %s", t.paint(style, f.String()))
	}
	t.line("")
	t.head("NODE", "RUN", "RECORDS", "VERIFIED", "FINDINGS", "+COUNTERSIGNED", "+GAPS")
	name := namesOf(status)
	for _, run := range result.Runs {
		findings := cell{text: "none", style: green}
		if len(run.Findings) > 0 {
			findings = cell{text: fmt.Sprint(len(run.Findings)), style: yellow}
		}
		t.row(name(run.Node), run.Run, run.Records, run.Proved, findings, run.Countersigned, run.Gaps)
	}
}
