package main

import (
	"context"
	"encoding/hex"
	"slices"
	"strings"
	"time"

	"github.com/hashicorp/terraform-plugin-framework/types"

	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/internal/text/units"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// lineage is a key with its predecessors and successors. It is read from the leader, so it is never stale.
type lineage struct{ *iapmeshv1.Lineage }

func (r *provisioningKey) lineage(ctx context.Context, key string) (*lineage, error) {
	resp, err := iapmeshv1.NewLineageServiceClient(r.mesh).GetLineage(ctx,
		&iapmeshv1.GetLineageRequest{Key: key})
	return &lineage{resp.GetLineage()}, err
}

// current returns the newest key in the lineage.
func (l *lineage) current() *iapmeshv1.ProvisioningKey { return l.Keys[len(l.Keys)-1].Key }

// setKey sets the attributes that a rotation changes, and any unknown computed attributes, from k.
func (m *keyModel) setKey(k *iapmeshv1.ProvisioningKey) {
	m.ID = types.StringValue(k.Id)
	m.PublicKey = types.StringValue(hex.EncodeToString(k.PublicKey))
	m.ExpiresAt = types.StringValue(phrase.Time(k.ExpiresAt.AsTime()))
	m.Audience = textOrNull(k.TokenRule.GetAudience())

	if m.Key.IsUnknown() {
		m.Key = types.StringNull()
	}
	if m.TTL.IsUnknown() || m.TTL.IsNull() {
		m.TTL = durationText(k.ExpiresAt.AsTime().Sub(k.NotBefore.AsTime()))
	}
	if m.KeyWOVersion.IsUnknown() {
		m.KeyWOVersion = types.Int64Null()
	}
	if m.MaxUses.IsUnknown() {
		m.MaxUses = types.Int64Value(int64(k.MaxUses))
	}
	if m.MaxActive.IsUnknown() {
		m.MaxActive = types.Int64Value(int64(k.MaxActive))
	}
}

// importScope sets the scope attributes from a key that is being imported.
func (m *keyModel) importScope(k *iapmeshv1.ProvisioningKey) {
	m.Name, m.Service, m.Routes = types.StringValue(k.Name), textOrNull(k.Service), textOrNull(k.RouteSelector)
	for _, role := range state.RolesOf(k.Grants) {
		m.Grants = append(m.Grants, string(role))
	}
	m.Regions, m.SourceCIDRs = k.Regions, k.SourceCidrs
	m.MaxUses, m.MaxActive = types.Int64Value(int64(k.MaxUses)), types.Int64Value(int64(k.MaxActive))

	if k.Private {
		m.Private = types.BoolValue(true)
	}
	if k.ReplaceAfter != nil {
		m.ReplaceAfter = durationText(k.ReplaceAfter.AsDuration())
	}
	if k.LeaveAfter != nil {
		m.LeaveAfter = durationText(k.LeaveAfter.AsDuration())
	}
	if r := state.TokenRuleOf(k.TokenRule); r != nil {
		m.Issuer, m.Claims = types.StringValue(r.Issuer), r.Claims
		m.JWKS, m.IssuerCA = textOrNull(r.Keys), textOrNull(r.CA)
	}

	m.RotateGrace = types.StringValue(defaultGrace)
	if k.Rotator != "" {
		m.Rotator = types.StringValue("") // non-null, so that syncSchedule fills it in
	}
}

// syncSchedule updates the rotation schedule from k, if Terraform manages the schedule or is importing it.
func (m *keyModel) syncSchedule(k *iapmeshv1.ProvisioningKey, nodes []*iapmeshv1.Node) {
	if m.Rotator.IsNull() || k.State == iapmeshv1.KeyState_KEY_STATE_REVOKED {
		return
	}
	if k.Rotator == "" {
		m.Rotator, m.RotateEvery = types.StringNull(), types.StringNull()
		return
	}
	m.Rotator = types.StringValue(rotatorText(m.Rotator.ValueString(), k.Rotator, nodes))
	for _, d := range []struct {
		text *types.String
		now  time.Duration
	}{{&m.RotateEvery, k.RotateEvery.AsDuration()}, {&m.RotateGrace, k.RotateGrace.AsDuration()}} {
		if duration(*d.text) != d.now {
			*d.text = durationText(d.now)
		}
	}
}

// rotatorText returns the value of the rotator attribute for a node, which is normally the node's name. If
// another active node has taken that name, it returns the node's ID instead, so that the plan shows that the
// key must be reassigned to the other node.
func rotatorText(known, id string, nodes []*iapmeshv1.Node) string {
	i := slices.IndexFunc(nodes, func(n *iapmeshv1.Node) bool { return n.Id == id })
	if known == id || i < 0 {
		return id
	}
	name := nodes[i].Name
	if slices.ContainsFunc(nodes, func(n *iapmeshv1.Node) bool {
		return n.Name == name && n.Id != id && n.State == iapmeshv1.NodeState_NODE_STATE_ACTIVE
	}) {
		return id
	}
	return name
}

func sameScope(k *iapmeshv1.ProvisioningKey, want *iapmeshv1.IssueKeyRequest) bool {
	return k.Name == want.Name && k.Service == want.Service && k.RouteSelector == want.RouteSelector &&
		k.Private == want.Private && (k.Private || sameSet(k.Grants, want.Grants)) &&
		sameSet(k.Regions, want.Regions) && k.LeaveAfter.AsDuration() == want.LeaveAfter.AsDuration() &&
		len(k.SourceCidrs) == len(want.SourceCidrs) && sameRule(k.TokenRule, want.TokenRule) &&
		k.ReplaceAfter.AsDuration() == want.ReplaceAfter.AsDuration()
}

func sameSet[T comparable](a, b []T) bool {
	return len(a) == len(b) && !slices.ContainsFunc(a, func(v T) bool { return !slices.Contains(b, v) })
}

func awaitsApproval(k *iapmeshv1.ProvisioningKey) bool {
	return k.State == iapmeshv1.KeyState_KEY_STATE_PENDING && k.NeedsApproval && k.ApprovedAt == nil
}

func approvalNeeded(k *iapmeshv1.ProvisioningKey) (summary, text string) {
	return "Provisioning key " + k.Name + " is awaiting approval",
		"Another administrator must approve it: iapmesh approve key " + k.Id
}

func textOrNull(s string) types.String {
	if s == "" {
		return types.StringNull()
	}
	return types.StringValue(s)
}

// duration parses a duration attribute that has already been validated. It returns 0 for null.
func duration(text types.String) time.Duration {
	d, err := units.Duration(text.ValueString())
	if err != nil {
		return 0
	}
	return d
}

// durationText formats a duration without trailing zero units, such as 24h instead of 24h0m0s.
func durationText(d time.Duration) types.String {
	text := d.String()
	if strings.HasSuffix(text, "m0s") {
		text = strings.TrimSuffix(text, "0s")
	}
	if strings.HasSuffix(text, "h0m") {
		text = strings.TrimSuffix(text, "0m")
	}
	return types.StringValue(text)
}
