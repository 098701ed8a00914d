package admincmd

import (
	"cmp"
	"context"
	"errors"
	"fmt"

	"github.com/iapmesh/iapmesh/cluster/health"
	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// previewNode prints the impact of revoking or quarantining a node, without changing anything.
func previewNode(ctx context.Context, c *cli.Context, req *iapmeshv1.PreviewNodeRevocationRequest) error {
	resp, err := cli.Unary(ctx, c, iapmeshv1.LineageServiceClient.PreviewNodeRevocation, req)
	if err != nil {
		return err
	}

	verb, changes := "revoke", resp.Blast.GetNodes()
	if req.Quarantine {
		verb = "quarantine"
		if len(changes) > 0 && changes[0].Node.GetState() != iapmeshv1.NodeState_NODE_STATE_QUARANTINED {
			return cli.Hint(errors.New("the leader's version cannot preview a quarantine"),
				"Nothing was changed. A revocation ends the same sessions: iapmesh revoke node %s --dry-run", req.Node)
		}
	}

	err = c.Print(resp, func(t *cli.Table) {
		blastTree("dry run, nothing changed: would "+verb+" node "+req.Node, resp.Blast).draw(t)
		if len(changes) > 0 && resp.Blast.Refusal == "" && health.SignInsThatEnd(changes...) != "" &&
			changes[0].Before != iapmeshv1.NodeState_NODE_STATE_LEFT &&
			changes[0].Before != iapmeshv1.NodeState_NODE_STATE_QUARANTINED {
			t.Line(onlyRetire, req.Node)
		}
	})
	return failIfRefused(err, resp.Blast)
}

const onlyRetire = "To decommission a proxy without signing anyone out: iapmesh delete node %s"

// signInLines prints which users must sign in again after node n is revoked or quarantined. n may be nil.
func signInLines(t *cli.Table, n *iapmeshv1.Node) {
	if text := health.SignInsThatEnd(&iapmeshv1.NodeChange{Node: n}); text != "" {
		t.Styled(cli.Yellow, "%s", text)
		t.Line(onlyRetire, "NODE")
	}
}

// failIfRefused returns cli.ErrReported if a dry run showed that the mesh would refuse the change. A non-nil
// err takes precedence.
func failIfRefused(err error, blast *iapmeshv1.BlastRadius) error {
	if err == nil && blast.GetRefusal() != "" {
		return cli.ErrReported
	}
	return err
}

// blastTree returns the actual or expected blast radius of a revocation as a tree, with the revoked object at
// the root.
func blastTree(revoked string, b *iapmeshv1.BlastRadius) *branch {
	root := &branch{text: revoked, style: cli.Bold, noTruncate: true}
	if b.GetRefusal() != "" {
		root.add(cli.Red, "REFUSED: the mesh would not commit this: %s", b.Refusal)
	}

	names := map[string]string{}
	for _, n := range b.GetNodes() {
		names[n.Node.Id] = n.Node.Name
		root.add(cli.Red, "node %s (%s): %s → %s", n.Node.Name, n.Node.Region,
			cli.EnumText(n.Before), cli.EnumText(n.Node.State))
	}
	for _, k := range b.GetSigningKeys() {
		owner := cmp.Or(names[k.Node], k.Node, k.Region)
		root.add(cli.Red, "%s key %s of %s: %s → revoked", cli.EnumText(k.Kind), k.Kid, owner,
			cli.EnumText(k.State))
	}
	for _, r := range b.GetRoutes() {
		root.add(cli.Red, "route %s has no proxy left in %s", r.Route, r.Region)
	}

	if b.GetSessions().GetAtMost() > 0 {
		root.add(cli.Red, "%s end", liveText(b.Sessions))
	}
	if text := health.SignInsThatEnd(b.GetNodes()...); text != "" {
		root.add(cli.Red, "%s", text)
	}

	for _, line := range append(serversToUpdate(b.GetSshRoutes()), secretsToReplace(b.GetRegionSecrets())...) {
		root.add(cli.Yellow, "%s", line)
	}
	for _, f := range b.GetFindings() {
		root.add(cli.Yellow, "%s", f.Text)
	}

	if len(root.children) == 0 {
		root.add(cli.Dim, "nothing else changes")
	} else if n := b.GetSessions().GetSilent(); n > 0 {
		root.add(cli.Yellow, silentProxies, n)
	}
	return root
}

// silentProxies is the warning shown when a count of live sessions omits proxies that are not reporting.
const silentProxies = "proxies not reporting: %d; sessions seen only by those proxies are not counted"

// liveText formats a count of live sessions, as a range if the exact number is unknown.
func liveText(c *iapmeshv1.SessionCount) string {
	if low, high := c.GetAtLeast(), c.GetAtMost(); low != high {
		return fmt.Sprintf("%d to %d live sessions", low, high)
	}
	return phrase.Count(c.GetAtLeast(), "live session")
}
