package main

import (
	"context"
	"fmt"
	"net/netip"
	"slices"
	"strings"

	"github.com/hashicorp/terraform-plugin-framework/diag"
	"github.com/hashicorp/terraform-plugin-framework/path"
	framework "github.com/hashicorp/terraform-plugin-framework/resource"

	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// Changing a key's scope replaces the key, but a node keeps the scope with which it joined. This file warns
// about the nodes to which the new scope does not apply.

// maxNamedNodes is the maximum number of nodes in each list of a warning.
const maxNamedNodes = 50

// warnOfPlannedScope warns during the plan about nodes that keep the old scope. If the new scope is not known
// yet, Create warns instead.
func (r *provisioningKey) warnOfPlannedScope(
	ctx context.Context, req framework.ModifyPlanRequest, diags *diag.Diagnostics,
) {
	old, plan := attributes(req.State.Raw), attributes(req.Plan.Raw)
	if !slices.ContainsFunc(scope, func(name string) bool { return !plan[name].Equal(old[name]) }) {
		return
	}

	var m keyModel
	problems := slices.Concat(
		req.State.GetAttribute(ctx, path.Root("name"), &m.Name),
		req.Plan.GetAttribute(ctx, path.Root("grants"), &m.Grants),
		req.Plan.GetAttribute(ctx, path.Root("regions"), &m.Regions),
		req.Plan.GetAttribute(ctx, path.Root("source_cidrs"), &m.SourceCIDRs),
		req.Plan.GetAttribute(ctx, path.Root("routes"), &m.Routes),
		req.Plan.GetAttribute(ctx, path.Root("private"), &m.Private))
	// Reading an unknown list into a slice is an error.
	if problems.HasError() || m.Routes.IsUnknown() || m.Private.IsUnknown() {
		return
	}
	r.warnOfJoinedNodes(ctx, &m, diags)
}

// warnOfJoinedNodes warns about nodes that joined with any key of m's name and do not match m's scope.
func (r *provisioningKey) warnOfJoinedNodes(ctx context.Context, m *keyModel, diags *diag.Diagnostics) {
	name := m.Name.ValueString()
	nodes, err := r.joinedNodes(ctx, name)
	if err != nil {
		diags.AddWarning("Cannot list the nodes of provisioning key "+name, err.Error()+"\n\nNodes that have "+
			"joined with an earlier key of this name keep that key's scope. To find them, run: iapmesh get nodes")
		return
	}

	if text := m.staleNodesText(nodes); text != "" {
		diags.AddWarning("Joined nodes keep the old scope of provisioning key "+name, text)
	}
}

// joinedNode is a node with the key to which it is bound.
type joinedNode struct {
	*keyring.Node
	key *iapmeshv1.ProvisioningKey
}

// joinedNodes returns the nodes that are bound to any key with the given name. It matches by name because
// each replacement starts a new lineage.
func (r *provisioningKey) joinedNodes(ctx context.Context, name string) (joined []joinedNode, err error) {
	keys, err := iapmeshv1.NewKeyServiceClient(r.mesh).ListKeys(ctx, new(iapmeshv1.ListKeysRequest))
	if err != nil {
		return nil, err
	}
	nodes, err := iapmeshv1.NewNodeServiceClient(r.mesh).ListNodes(ctx, new(iapmeshv1.ListNodesRequest))
	if err != nil {
		return nil, err
	}

	named := map[string]*iapmeshv1.ProvisioningKey{}
	for _, k := range keys.Keys {
		if k.Name == name {
			named[k.Id] = k
		}
	}

	for _, status := range nodes.Nodes {
		key := named[status.Node.GetBoundKey()]
		if key == nil {
			continue
		}

		n, err := state.NodeOf(status.Node)
		if err != nil {
			return nil, fmt.Errorf("read node %s: %w", status.Node.Name, err)
		}
		if n.Trusted() || n.State == keyring.NodeQuarantined {
			joined = append(joined, joinedNode{n, key})
		}
	}
	return joined, nil
}

// staleNodesText explains how to fix the nodes that do not match m's scope. It returns "" if all nodes match.
func (m *keyModel) staleNodesText(nodes []joinedNode) string {
	var rejoin, rebind []string
	for _, n := range nodes {
		if kept := m.scopeMismatch(n.Node); kept != "" {
			rejoin = append(rejoin, n.Name+" ("+kept+")")
		} else if narrowsNetworks(n.key.SourceCidrs, m.SourceCIDRs) {
			rebind = append(rebind, n.Name)
		}
	}
	slices.Sort(rejoin)
	slices.Sort(rebind)

	var texts []string
	if len(rejoin) > 0 {
		texts = append(texts, "These nodes must rejoin to get the new scope: "+phrase.Some(rejoin, maxNamedNodes)+
			". After the apply, replace their machines, or run iapmesh leave on each one and start it with an "+
			"empty data_dir and the new key.")
	}
	if len(rebind) > 0 {
		texts = append(texts, "These nodes can still connect from the old source_cidrs: "+
			phrase.Some(rebind, maxNamedNodes)+". After the apply, rejoin them, or run for each one: "+
			"iapmesh rebind node NODE --to KEY --reason TEXT")
	}
	return strings.Join(texts, "\n\n")
}

// scopeMismatch describes what a node has that m's scope would not grant: roles, a region, routes, or its
// status as a private or regular proxy. It returns "" if the node matches the scope.
func (m *keyModel) scopeMismatch(n *keyring.Node) string {
	var kept []string
	for _, role := range n.Roles {
		if !slices.Contains(m.Grants, string(role)) {
			kept = append(kept, "role "+string(role))
		}
	}
	if len(m.Regions) > 0 && !slices.Contains(m.Regions, n.Region) {
		kept = append(kept, "region "+n.Region)
	}
	if n.Private != m.Private.ValueBool() {
		kept = append(kept, fmt.Sprint("private = ", n.Private))
	}

	terms := func(selector string) []string {
		return slices.Compact(slices.Sorted(strings.SplitSeq(selector, ",")))
	}
	switch {
	case !n.HasRole(keyring.RoleProxy), slices.Equal(terms(n.RouteSelector), terms(m.Routes.ValueString())):
	case n.RouteSelector == "":
		kept = append(kept, "all routes")
	default:
		kept = append(kept, "routes "+n.RouteSelector)
	}
	return strings.Join(kept, ", ")
}

// narrowsNetworks reports whether before allows a network that after does not. An empty list allows all.
func narrowsNetworks(before, after []string) bool {
	if len(before) == 0 || len(after) == 0 {
		return len(after) > 0
	}

	return slices.ContainsFunc(before, func(text string) bool {
		old, _ := netip.ParsePrefix(text) // an invalid prefix matches nothing below
		return !slices.ContainsFunc(after, func(text string) bool {
			p, err := netip.ParsePrefix(text)
			return err == nil && p.Bits() <= old.Bits() && p.Contains(old.Addr())
		})
	})
}
