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

// verifyFlags say what is verified.
type verifyFlags struct {
	node, aggregator string
}

// same are the flags with which another command finds the same losses.
func (f verifyFlags) same() (flags string) {
	if f.node != "" {
		flags += " --node " + f.node
	}
	return flags
}

func newAuditVerifyCommand(c *cli) *cobra.Command {
	var f verifyFlags
	cmd := &cobra.Command{
		Use: "verify", Short: "Check that no record of the audit log is missing or was changed",
		Long: `Fetch the audit logs that the aggregators store, and check on this machine that no record is missing or was
changed. Each node signs its own log, so you need not trust the aggregators.

The exit status is 1 if a record was changed, if records are lost, if a trusted node wrote a record that it
may not write, or if records are missing that an aggregator may have which did not answer. The message says
which. An owner can accept a loss with "iapmesh audit accept-loss".

Records of the last second may not be signed yet; this is normal. The findings list records that aggregators
deleted because of audit.keep or audit.keep_bytes. These do not change the exit status.`,
		Example: "  iapmesh audit verify\n  iapmesh audit verify --node px-1 -o json",
		RunE: func(cmd *cobra.Command, _ []string) error {
			proof, status, err := c.proveAudit(cmd.Context(), f)
			if err != nil {
				return err
			}
			return errors.Join(c.print(proof, func(t *table) { verifiedTable(t, status, proof) }), proofError(proof, f))
		},
	}
	cmd.Flags().StringVar(&f.node, "node", "", "only the log of this `NODE`")
	cmd.Flags().StringVar(&f.aggregator, "aggregator", "", "ask only this aggregator `NODE` (default: all)")
	return cmd
}

// proveAudit verifies the audit log. A proof that fails is no error.
func (c *cli) proveAudit(ctx context.Context, f verifyFlags) (*collect.Proof, *iapmeshv1.Status, error) {
	status, err := c.status(ctx)
	if err != nil {
		return nil, nil, err
	}
	aggregators, err := pickAggregators(status, f.aggregator)
	if err != nil {
		return nil, nil, err
	}
	var check collect.Check
	if f.node != "" {
		n := findNode(status, f.node)
		if n == nil {
			return nil, nil, hint(fault.New(fault.NotFound, "no node %q", f.node), "iapmesh status lists the nodes.")
		}
		check.Only = n.Node.Id
	}
	if check.Accepted, err = c.acceptedLosses(ctx); err != nil {
		return nil, nil, err
	}
	for _, n := range status.Nodes {
		check.Nodes = append(check.Nodes, n.Node)
	}
	for _, n := range aggregators {
		check.Aggregators = append(check.Aggregators,
			collect.Source{Node: n, Client: iapmeshv1.NewAuditServiceClient(nodeConn{leaderConn{c}, n})})
	}
	waiting := c.await("the audit logs")
	defer waiting.stop()
	proof := check.Prove(ctx)
	return proof, status, ctx.Err()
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
		if f.Lost {
			continue
		}
		style := dim
		if f.Alarming() {
			style = red
		}
		t.line("  %s", t.paint(style, f.String()))
	}
	lossTable(t, status, result)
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
