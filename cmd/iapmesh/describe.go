package main

import (
	"cmp"
	"context"
	"fmt"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/internal/health"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/keyring"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

func describeNode(ctx context.Context, c *cli, name string) (any, func(*table), error) {
	resp, err := unary(ctx, c, iapmeshv1.NodeServiceClient.GetNode,
		&iapmeshv1.GetNodeRequest{Node: name})
	return resp, func(t *table) { nodeTable(t, resp) }, missing("nodes --all", err)
}

func describeKey(ctx context.Context, c *cli, name string) (any, func(*table), error) {
	resp, err := c.getKey(ctx, name)
	return resp, func(t *table) { keyTable(t, resp) }, err
}

func gone(n *iapmeshv1.Node) bool {
	return n.State == iapmeshv1.NodeState_NODE_STATE_LEFT || n.State == iapmeshv1.NodeState_NODE_STATE_REVOKED
}

// nodeStateCell is a node's state, or "silent" for an active one that does not report.
func nodeStateCell(s iapmeshv1.NodeState, live bool) cell {
	if s == iapmeshv1.NodeState_NODE_STATE_ACTIVE && !live {
		return cell{text: "silent", style: red}
	}
	return stateCell(enumText(s))
}

func nodeTable(t *table, resp *iapmeshv1.GetNodeResponse) {
	n, now := resp.Node.Node, time.Now()
	t.fields("id", n.Id, "name", n.Name, "region", n.Region, "roles", nodeRolesText(n), "routes", n.RouteSelector,
		"state", membershipCell(resp.Node, now), "since", stampText(n.StateSince, now), "reason", n.Reason,
		"leaving", resp.Node.Leaving,
		"joined with", keyText(resp.Parent, n.ProvisioningKey), "bound to", keyText(resp.Bound, n.BoundKey),
		"vouched by", n.Voucher.GetIssuer(), "vouched for", n.Voucher.GetSubject(),
		"joined", stampText(n.EnrolledAt, now), "last seen", stampText(resp.Node.ReportedAt, now),
		"certificate", stampText(n.CertificateExpiresAt, now), "version", resp.Node.Report.GetVersion(),
		"features", strings.Join(n.Features, ", "),
		"mesh address", n.Addresses.GetMesh(), "gossip address", n.Addresses.GetGossip(),
		"proxy address", n.Addresses.GetProxy(), "dials out", dialOutText(resp.Node),
		"entrance", resp.Node.Report.GetDialOut().GetEntrance())
	if links := resp.Node.Report.GetDialOut().GetLinks(); len(links) > 0 && resp.Node.Live {
		t.line("")
		t.head("CONNECTION TO", "SINCE", "STATE")
		for _, l := range links {
			state := cell{text: "open", style: green}
			if l.Relayed {
				state = cell{text: "none, it uses a relay: " + l.Error}
			} else if l.Error != "" {
				state = cell{text: l.Error, style: yellow}
			}
			t.row(cmp.Or(l.NodeName, l.NodeId), stampText(l.Since, now), state)
		}
	}
}

// dialOutText is empty for a node that does not dial out.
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
	return id + " (" + k.Name + ", " + enumText(k.State) + ")"
}

func nodeRows(t *table, nodes []*iapmeshv1.Node) {
	t.head("NODE", "REGION", "ROLES", "STATE", "JOINED", "JOINED WITH", "KEY", "ID")
	now := time.Now()
	for _, n := range nodes {
		state := enumText(n.State)
		if n.Silent && n.State == iapmeshv1.NodeState_NODE_STATE_ACTIVE {
			state += ", silent"
		}
		t.row(n.Name, n.Region, nodeRolesText(n), state, stampText(n.EnrolledAt, now),
			n.ProvisioningKey, n.BoundKey, n.Id)
	}
}

func keyTable(t *table, resp *iapmeshv1.GetKeyResponse) {
	k, now := resp.Key, time.Now()
	approval, grace, revoked := cell{}, "", ""
	switch {
	case awaitsApproval(k):
		approval = cell{text: "awaited, by another administrator than " + k.CreatedBy, style: yellow}
		if k.Predecessor != "" {
			grace = k.Predecessor + " retires " + spanText(k.ApprovalGrace.AsDuration()) + " after the approval"
		}
	case k.ApprovedAt != nil:
		approval.text = stampText(k.ApprovedAt, now) + " by " + k.ApprovedBy
	}
	if k.GraceUntil != nil {
		grace = "ends " + stampText(k.GraceUntil, now)
	}
	if k.RevokedAt != nil {
		revoked = stampText(k.RevokedAt, now) + " by " + cmp.Or(k.RevokedBy, "the mesh") + ", cascade " +
			enumText(k.Cascade)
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
	t.fields("id", k.Id, "name", k.Name, "state", stateCell(keyState(k)), "reason", k.Reason, "grants", grantsText(k),
		"service", k.Service, "regions", strings.Join(k.Regions, ", "), "routes", k.RouteSelector, "networks", strings.Join(k.SourceCidrs, ", "),
		"token issuer", issuerText(k.TokenRule), "token claims", claimsText(k.TokenRule), "token audience", k.TokenRule.GetAudience(),
		"uses", usesText(k), "active at once", active, "replaces", replaces, "proxies leave", leave,
		"created", stampText(k.CreatedAt, now)+" by "+k.CreatedBy,
		"approval", approval, "expires", stampText(k.ExpiresAt, now), "rotation", scheduleText(k),
		"made by", k.ProposedBy, "predecessor", k.Predecessor, "successor", k.Successor, "grace period", grace,
		"revoked", revoked)
	if len(resp.Nodes) > 0 {
		t.line("")
		nodeRows(t, resp.Nodes)
	}
}
