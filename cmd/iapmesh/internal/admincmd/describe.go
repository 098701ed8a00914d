package admincmd

import (
	"cmp"
	"context"
	"fmt"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/cluster/health"
	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/keyring"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

func describeNode(ctx context.Context, c *cli.Context, name string) (any, func(*cli.Table), error) {
	resp, err := cli.Unary(ctx, c, iapmeshv1.NodeServiceClient.GetNode,
		&iapmeshv1.GetNodeRequest{Node: name})
	return resp, func(t *cli.Table) { nodeTable(t, resp) }, cli.HintNotFound("nodes --all", err)
}

func describeKey(ctx context.Context, c *cli.Context, name string) (any, func(*cli.Table), error) {
	resp, err := c.GetKey(ctx, name)
	return resp, func(t *cli.Table) { keyTable(t, resp) }, err
}

func gone(n *iapmeshv1.Node) bool {
	return n.State == iapmeshv1.NodeState_NODE_STATE_LEFT || n.State == iapmeshv1.NodeState_NODE_STATE_REVOKED
}

// nodeStateCell returns a table cell with a node's state, or "silent" for an active node that is not
// reporting.
func nodeStateCell(s iapmeshv1.NodeState, live bool) cli.Cell {
	if s == iapmeshv1.NodeState_NODE_STATE_ACTIVE && !live {
		return cli.Cell{Text: "silent", Style: cli.Red}
	}
	return cli.StateCell(cli.EnumText(s))
}

func nodeTable(t *cli.Table, resp *iapmeshv1.GetNodeResponse) {
	n, now := resp.Node.Node, time.Now()
	t.Fields("id", n.Id, "name", n.Name, "region", n.Region, "roles", cli.NodeRolesText(n), "routes", n.RouteSelector,
		"state", membershipCell(resp.Node, now), "since", cli.StampText(n.StateSince, now), "reason", n.Reason,
		"leaving", resp.Node.Leaving,
		"joined with", keyText(resp.Parent, n.ProvisioningKey), "bound to", keyText(resp.Bound, n.BoundKey),
		"vouched by", n.Voucher.GetIssuer(), "vouched for", n.Voucher.GetSubject(),
		"joined", cli.StampText(n.EnrolledAt, now), "last seen", cli.StampText(resp.Node.ReportedAt, now),
		"certificate", cli.StampText(n.CertificateExpiresAt, now), "version", resp.Node.Report.GetVersion(),
		"features", strings.Join(n.Features, ", "),
		"mesh address", n.Addresses.GetMesh(), "gossip address", n.Addresses.GetGossip(),
		"proxy address", n.Addresses.GetProxy(), "dials out", dialOutText(resp.Node),
		"entrance", resp.Node.Report.GetDialOut().GetEntrance())

	if links := resp.Node.Report.GetDialOut().GetLinks(); len(links) > 0 && resp.Node.Live {
		t.Line("")
		t.Head("CONNECTION TO", "SINCE", "STATE")
		for _, l := range links {
			state := cli.Cell{Text: "open", Style: cli.Green}
			if l.Relayed {
				state = cli.Cell{Text: "none, it uses a relay: " + l.Error}
			} else if l.Error != "" {
				state = cli.Cell{Text: l.Error, Style: cli.Yellow}
			}
			t.Row(cmp.Or(l.NodeName, l.NodeId), cli.StampText(l.Since, now), state)
		}
	}
}

// dialOutText describes the outbound connections of a node. It returns "" for a node that does not dial out.
func dialOutText(n *iapmeshv1.NodeStatus) string {
	switch {
	case !n.Node.Addresses.GetDialOut():
		return ""
	case !n.Live:
		return "it does not report"
	}
	return health.Connected(n.Report.GetDialOut())
}

func keyText(k *iapmeshv1.ProvisioningKey, id string) string {
	if k == nil {
		return id
	}
	return id + " (" + k.Name + ", " + cli.EnumText(k.State) + ")"
}

func nodeRows(t *cli.Table, nodes []*iapmeshv1.Node) {
	t.Head("NODE", "REGION", "ROLES", "STATE", "JOINED", "JOINED WITH", "KEY", "ID")
	now := time.Now()
	for _, n := range nodes {
		state := cli.EnumText(n.State)
		if n.Silent && n.State == iapmeshv1.NodeState_NODE_STATE_ACTIVE {
			state += ", silent"
		}
		t.Row(n.Name, n.Region, cli.NodeRolesText(n), state, cli.StampText(n.EnrolledAt, now),
			n.ProvisioningKey, n.BoundKey, n.Id)
	}
}

func keyTable(t *cli.Table, resp *iapmeshv1.GetKeyResponse) {
	k, now := resp.Key, time.Now()
	approval, grace, revoked := cli.Cell{}, "", ""
	switch {
	case cli.AwaitsApproval(k):
		approval = cli.Cell{Text: "awaited, by another administrator than " + k.CreatedBy, Style: cli.Yellow}
		if k.Predecessor != "" {
			grace = k.Predecessor + " retires " + phrase.Short(k.ApprovalGrace.AsDuration()) + " after the approval"
		}
	case k.ApprovedAt != nil:
		approval.Text = cli.StampText(k.ApprovedAt, now) + " by " + k.ApprovedBy
	}
	if k.GraceUntil != nil {
		grace = "ends " + cli.StampText(k.GraceUntil, now)
	}
	if k.RevokedAt != nil {
		revoked = cli.StampText(k.RevokedAt, now) + " by " + cmp.Or(k.RevokedBy, "the mesh") + ", cascade " +
			cli.EnumText(k.Cascade)
	}

	active := ""
	if k.MaxActive > 0 {
		active = "at most " + phrase.Count(k.MaxActive, "node")
	}
	replaces := ""
	if k.ReplaceAfter != nil {
		replaces = fmt.Sprintf("a node of the same name that has been silent for %v", k.ReplaceAfter.AsDuration())
	}
	leave := ""
	if k.LeaveAfter != nil {
		leave = fmt.Sprintf("after %v of silence", k.LeaveAfter.AsDuration())
		if k.LeaveAfter.AsDuration() > keyring.MaxLeaveAfter {
			leave = "after " + phrase.Duration(k.LeaveAfter.AsDuration()) + " of silence"
		}
	}

	t.Fields("id", k.Id, "name", k.Name, "state", cli.StateCell(keyState(k)), "reason", k.Reason, "grants", cli.GrantsText(k),
		"service", k.Service, "regions", strings.Join(k.Regions, ", "), "routes", k.RouteSelector, "networks", strings.Join(k.SourceCidrs, ", "),
		"token issuer", cli.IssuerText(k.TokenRule), "token claims", cli.ClaimsText(k.TokenRule), "token audience", k.TokenRule.GetAudience(),
		"uses", cli.UsesText(k), "active at once", active, "replaces", replaces, "proxies leave", leave,
		"created", cli.StampText(k.CreatedAt, now)+" by "+k.CreatedBy,
		"approval", approval, "expires", cli.StampText(k.ExpiresAt, now), "rotation", scheduleText(k),
		"made by", k.ProposedBy, "predecessor", k.Predecessor, "successor", k.Successor, "grace period", grace,
		"revoked", revoked)

	if len(resp.Nodes) > 0 {
		t.Line("")
		nodeRows(t, resp.Nodes)
	}
}
