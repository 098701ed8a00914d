package main

import (
	"context"
	"fmt"
	"net/netip"
	"time"

	"github.com/hashicorp/terraform-plugin-framework/diag"
	"github.com/hashicorp/terraform-plugin-framework/path"
	framework "github.com/hashicorp/terraform-plugin-framework/resource"
	"github.com/hashicorp/terraform-plugin-framework/types"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// provisioningKey implements the iapmesh_provisioning_key resource, which covers a key and all its
// successors. The Terraform state follows every rotation, even one made outside Terraform.
type provisioningKey struct{ inMesh }

// keyModel is the state of a provisioningKey.
type keyModel struct {
	ID           types.String `tfsdk:"id"`
	PublicKey    types.String `tfsdk:"public_key"`
	ExpiresAt    types.String `tfsdk:"expires_at"`
	Name         types.String `tfsdk:"name"`
	Grants       []string     `tfsdk:"grants"`
	Service      types.String `tfsdk:"service"`
	Regions      []string     `tfsdk:"regions"`
	Routes       types.String `tfsdk:"routes"`
	Private      types.Bool   `tfsdk:"private"`
	SourceCIDRs  []string     `tfsdk:"source_cidrs"`
	MaxUses      types.Int64  `tfsdk:"max_uses"`
	MaxActive    types.Int64  `tfsdk:"max_active"`
	ReplaceAfter types.String `tfsdk:"replace_after"`
	LeaveAfter   types.String `tfsdk:"leave_after"`
	TTL          types.String `tfsdk:"ttl"`
	KeyWO        types.String `tfsdk:"key_wo"`
	KeyWOVersion types.Int64  `tfsdk:"key_wo_version"`
	Rotator      types.String `tfsdk:"rotator"`
	RotateEvery  types.String `tfsdk:"rotate_every"`
	RotateGrace  types.String `tfsdk:"rotate_grace"`

	Issuer   types.String        `tfsdk:"issuer"`
	Claims   map[string][]string `tfsdk:"claims"`
	JWKS     types.String        `tfsdk:"jwks"`
	IssuerCA types.String        `tfsdk:"issuer_ca"`
	Audience types.String        `tfsdk:"audience"`
	Key      types.String        `tfsdk:"key"`
}

// scope lists the attributes of a key that are immutable and that its successors inherit.
var scope = []string{"name", "grants", "service", "regions", "routes", "source_cidrs", "max_uses",
	"max_active", "replace_after", "leave_after", "private", "issuer", "claims", "jwks", "issuer_ca"}

// request validates the attributes as the mesh would, and returns the request that issues the key.
func (m *keyModel) request(public []byte) (*iapmeshv1.IssueKeyRequest, error) {
	r := keyring.KeyRequest{PublicKey: public, Name: m.Name.ValueString(), Service: m.Service.ValueString(),
		Regions: m.Regions, RouteSelector: m.Routes.ValueString(), TTL: duration(m.TTL), By: "terraform",
		Private: m.Private.ValueBool(), Now: time.Now()}
	for _, g := range m.Grants {
		r.Grants = append(r.Grants, keyring.Role(g))
	}
	for _, c := range m.SourceCIDRs {
		p, err := netip.ParsePrefix(c)
		if err != nil {
			return nil, fault.New(fault.Invalid, "source_cidrs: %.60q: expected a CIDR such as 10.0.0.0/8", c)
		}
		r.SourceCIDRs = append(r.SourceCIDRs, p)
	}

	if uses := uint32(m.MaxUses.ValueInt64()); !m.MaxUses.IsNull() && !m.MaxUses.IsUnknown() {
		r.MaxUses = &uses
	}
	r.MaxActive, r.ReplaceAfter = uint32(m.MaxActive.ValueInt64()), duration(m.ReplaceAfter)
	r.LeaveAfter = duration(m.LeaveAfter)

	rule, err := m.rule()
	if err != nil {
		return nil, err
	}
	r.Token = rule.For(r.Name, "trust-domain") // the mesh sets the audience

	if _, err := keyring.IssueKey(r); err != nil {
		return nil, err
	}

	out := &iapmeshv1.IssueKeyRequest{PublicKey: public, Name: r.Name, Service: r.Service,
		Grants: state.RolesProto(r.Grants), Regions: r.Regions, RouteSelector: r.RouteSelector,
		SourceCidrs: m.SourceCIDRs, MaxUses: r.MaxUses, MaxActive: r.MaxActive}
	if r.Private {
		out.Private, out.Grants = true, nil
	}
	if rule != nil {
		out.PublicKey, out.TokenPublicKey, out.TokenRule = nil, public, state.TokenRuleProto(rule)
	}

	if r.ReplaceAfter != 0 {
		out.ReplaceAfter = durationpb.New(r.ReplaceAfter)
	}
	if r.LeaveAfter != 0 {
		out.LeaveAfter = durationpb.New(r.LeaveAfter)
	}
	if r.TTL != 0 {
		out.Ttl = durationpb.New(r.TTL)
	}
	if m.Rotator.ValueString() != "" {
		out.Rotator, out.RotateEvery = m.Rotator.ValueString(), durationpb.New(duration(m.RotateEvery))
		out.RotateGrace = durationpb.New(duration(m.RotateGrace))
	}
	return out, nil
}

// public returns the public key to register. If key_wo is set, it is that key's public half. Otherwise,
// public generates a key. With a rotator, the generated key is a placeholder whose secret is discarded, and
// the rotator creates the real key. With only an issuer, the generated key is not secret and is stored in the
// plan.
func (r *provisioningKey) public(ctx context.Context, plan, config *keyModel) ([]byte, error) {
	root, err := r.mesh.root(ctx)
	if err != nil {
		return nil, err
	}

	if config.KeyWO.IsNull() {
		secret, err := keyring.GenerateKey(keyring.Pin(root), nil)
		if config.makesKey() {
			plan.Key = types.StringValue(secret.AsPublic().String())
		}
		return secret.PublicKey(), err
	}

	secret, err := keyring.ParseSecret(config.KeyWO.ValueString())
	if err != nil {
		return nil, fmt.Errorf("key_wo: %w", err)
	}

	if secret.Pin() != keyring.Pin(root) {
		return nil, fault.New(fault.Invalid, "key_wo: key %s is for another mesh, or for a CA that this mesh "+
			"has replaced: generate a new key", secret.ID())
	}
	return secret.PublicKey(), nil
}

// Create implements resource.Resource.
func (r *provisioningKey) Create(
	ctx context.Context, req framework.CreateRequest, resp *framework.CreateResponse,
) {
	var plan, config keyModel
	resp.Diagnostics.Append(req.Plan.Get(ctx, &plan)...)
	resp.Diagnostics.Append(req.Config.Get(ctx, &config)...)
	if resp.Diagnostics.HasError() {
		return
	}
	k, err := r.issue(ctx, &plan, &config)
	if err != nil {
		resp.Diagnostics.AddError("Cannot issue provisioning key "+plan.Name.ValueString(), err.Error())
		return
	}
	plan.setKey(k)
	// Save the state before anything else can fail, so that the next apply replaces the key after a failure.
	resp.Diagnostics.Append(resp.State.Set(ctx, &plan)...)
	r.warnOfJoinedNodes(ctx, &plan, &resp.Diagnostics)

	if config.KeyWO.IsNull() && !config.makesKey() {
		k = r.store(ctx, k, &resp.Diagnostics)
		plan.setKey(k)
		resp.Diagnostics.Append(resp.State.Set(ctx, &plan)...)
	}
}

// issue registers a new provisioning key with the mesh.
func (r *provisioningKey) issue(
	ctx context.Context, plan, config *keyModel,
) (*iapmeshv1.ProvisioningKey, error) {
	public, err := r.public(ctx, plan, config)
	if err != nil {
		return nil, err
	}

	want, err := plan.request(public)
	if err != nil {
		return nil, err
	}

	resp, err := r.issueWhenNameIsFree(ctx, want)
	if !fault.Is(err, fault.Conflict) {
		return resp.GetKey(), err
	}

	chain, missing := r.lineage(ctx, keyring.KeyID(public))
	if fault.Is(missing, fault.NotFound) {
		// The provider cannot tell whether this run is about to revoke the other key, and must not revoke a key
		// that others may depend on.
		return nil, fmt.Errorf("%w.\n\nWith create_before_destroy, which a key inherits from any resource that "+
			"depends on it, every attempt to replace the key under the same name fails. Change the name too, or "+
			"revoke the old key before you apply: iapmesh revoke key %s --cascade keep --reason replaced\n\n"+
			"Without create_before_destroy: if this apply also deletes or replaces that key, apply again. To manage "+
			"the existing key, import it: terraform import ADDRESS %[2]s", err, want.Name)
	}
	if missing != nil {
		return nil, missing
	}

	// The key is already registered, for example by an earlier attempt whose response was lost.
	k := chain.current()
	if k.State == iapmeshv1.KeyState_KEY_STATE_REVOKED || !sameScope(k, want) {
		return nil, fault.New(fault.Conflict, "key_wo holds key %s, which cannot be reused: it %s. Generate a "+
			"new key: increment key_wo_version and the version of the secret that it "+
			"is read from", keyring.KeyID(public), unusableReason(k))
	}
	return k, nil
}

// issueWhenNameIsFree retries after a conflict, because this run may still revoke the key that has the name.
func (r *provisioningKey) issueWhenNameIsFree(
	ctx context.Context, want *iapmeshv1.IssueKeyRequest,
) (resp *iapmeshv1.IssueKeyResponse, err error) {
	err = r.mesh.retry(ctx, fault.Conflict, func() (err error) {
		resp, err = iapmeshv1.NewKeyServiceClient(r.mesh).IssueKey(ctx, want)
		return err
	})
	return resp, err
}

// Read implements resource.Resource.
func (r *provisioningKey) Read(ctx context.Context, req framework.ReadRequest, resp *framework.ReadResponse) {
	var m keyModel
	resp.Diagnostics.Append(req.State.Get(ctx, &m)...)

	chain, err := r.lineage(ctx, m.ID.ValueString())
	if fault.Is(err, fault.NotFound) {
		resp.State.RemoveResource(ctx)
		return
	}
	if err != nil {
		resp.Diagnostics.AddError("Cannot read provisioning key "+m.ID.ValueString(), r.mesh.refreshError(err))
		return
	}

	k := chain.current()
	if m.Name.IsNull() { // the key is being imported
		m.importScope(k)
	}
	m.setKey(k)
	m.syncSchedule(k, chain.Nodes)

	m.warnOfReplacedKey(chain, &resp.Diagnostics)
	warnOfExpiry(k, time.Now(), &resp.Diagnostics)
	if k.State == iapmeshv1.KeyState_KEY_STATE_REVOKED || k.State == iapmeshv1.KeyState_KEY_STATE_SUSPENDED {
		resp.Diagnostics.AddWarning("Provisioning key "+k.Name+" cannot be used", "Key "+k.Id+" "+
			unusableReason(k)+". Terraform does not undo this.")
	}

	resp.Diagnostics.Append(resp.State.Set(ctx, &m)...)
}

// unusableReason explains why a key cannot be used and how to fix that.
func unusableReason(k *iapmeshv1.ProvisioningKey) string {
	reason := ""
	if k.Reason != "" {
		reason = " (" + k.Reason + ")"
	}
	switch k.State {
	case iapmeshv1.KeyState_KEY_STATE_REVOKED:
		text := "was revoked by " + k.RevokedBy + " at " + phrase.Time(k.RevokedAt.AsTime()) + reason
		if k.Rotator != "" {
			return text + ". For a new key, replace the resource: terraform apply -replace=ADDRESS"
		}
		return text + ". For a new key, increment key_wo_version and the version of the secret that key_wo " +
			"is read from"
	case iapmeshv1.KeyState_KEY_STATE_SUSPENDED:
		return "is suspended" + reason + ". To resume it: iapmesh suspend key " + k.Id + " --undo"
	}
	return "is registered with a different scope"
}

// Update implements resource.Resource.
func (r *provisioningKey) Update(
	ctx context.Context, req framework.UpdateRequest, resp *framework.UpdateResponse,
) {
	var plan, config, old keyModel
	resp.Diagnostics.Append(req.Plan.Get(ctx, &plan)...)
	resp.Diagnostics.Append(req.Config.Get(ctx, &config)...)
	resp.Diagnostics.Append(req.State.Get(ctx, &old)...)
	if resp.Diagnostics.HasError() {
		return
	}
	k, err := r.update(ctx, &old, &plan, &config, &resp.Diagnostics)
	if err != nil {
		resp.Diagnostics.AddError("Cannot change provisioning key "+plan.Name.ValueString(), err.Error())
		return
	}
	plan.setKey(k)
	resp.Diagnostics.Append(resp.State.Set(ctx, &plan)...)
}

func (r *provisioningKey) update(
	ctx context.Context, old, plan, config *keyModel, diags *diag.Diagnostics,
) (*iapmeshv1.ProvisioningKey, error) {
	chain, err := r.lineage(ctx, old.ID.ValueString())
	if err != nil {
		return nil, err
	}

	k := chain.current()
	if (!config.KeyWO.IsNull() || config.makesKey()) && !plan.KeyWOVersion.Equal(old.KeyWOVersion) {
		if k, err = r.rotate(ctx, chain, plan, config, diags); err != nil {
			return nil, err
		}
	}

	if plan.Rotator.Equal(old.Rotator) && duration(plan.RotateEvery) == duration(old.RotateEvery) &&
		(plan.Rotator.IsNull() || duration(plan.RotateGrace) == duration(old.RotateGrace)) {
		return k, nil
	}

	schedule := &iapmeshv1.ScheduleKeyRequest{Key: k.Id, Rotator: plan.Rotator.ValueString()}
	if schedule.Rotator != "" {
		schedule.RotateEvery = durationpb.New(duration(plan.RotateEvery))
		schedule.RotateGrace = durationpb.New(duration(plan.RotateGrace))
	}
	resp, err := iapmeshv1.NewRotationServiceClient(r.mesh).ScheduleKey(ctx, schedule)
	if err != nil {
		return nil, err
	}

	if config.KeyWO.IsNull() && schedule.Rotator != "" && !plan.Rotator.Equal(old.Rotator) {
		// Rotate now, because the new rotator may store the key's secret in a different place.
		return r.store(ctx, resp.Key, diags), nil
	}
	return resp.Key, nil
}

// rotate replaces the current key with the new key from the configuration.
func (r *provisioningKey) rotate(
	ctx context.Context, chain *lineage, plan, config *keyModel, diags *diag.Diagnostics,
) (*iapmeshv1.ProvisioningKey, error) {
	k := chain.current()
	public, err := r.public(ctx, plan, config)
	switch {
	case err != nil:
		return nil, err
	case keyring.KeyID(public) == k.Id: // an earlier attempt rotated it, or only the version changed
		diags.AddAttributeWarning(path.Root("key_wo_version"), "The key is the same as before",
			"key_wo still holds key "+k.Id+". If you wanted a new key, also increment the version of the "+
				"secret that it is read from.")
		return k, nil
	case k.State == iapmeshv1.KeyState_KEY_STATE_REVOKED: // a revoked key cannot be rotated
		if err := r.revoke(ctx, chain); err != nil { // a predecessor may still be in its grace period
			return nil, err
		}
		return r.issue(ctx, plan, config)
	}

	resp, err := iapmeshv1.NewKeyServiceClient(r.mesh).RotateKey(ctx, &iapmeshv1.RotateKeyRequest{Key: k.Id,
		SuccessorPublicKey: public, Grace: durationpb.New(duration(plan.RotateGrace)),
		Ttl: durationpb.New(duration(plan.TTL))})
	if err != nil {
		return nil, err
	}

	if awaitsApproval(resp.Successor) { // the old key stays current until the approval
		diags.AddWarning(approvalNeeded(resp.Successor))
		return resp.Predecessor, nil
	}
	return resp.Successor, nil
}

// storeTimeout is how long the rotator of a key may take to store its secret.
const storeTimeout = 2 * time.Minute

// store tells the key's rotator to generate a successor and store its secret. It returns the successor, or k
// if the rotation did not happen.
func (r *provisioningKey) store(
	ctx context.Context, k *iapmeshv1.ProvisioningKey, diags *diag.Diagnostics,
) *iapmeshv1.ProvisioningKey {
	if awaitsApproval(k) {
		summary, text := approvalNeeded(k)
		diags.AddWarning(summary, text+". Then tell the rotator to store its secret: iapmesh rotate key "+
			k.Name+" --by-rotator")
		return k
	}

	ctx, cancel := context.WithTimeout(ctx, storeTimeout)
	defer cancel()
	_, err := iapmeshv1.NewRotationServiceClient(r.mesh).RequestKeyRotation(ctx,
		&iapmeshv1.RequestKeyRotationRequest{Key: k.Id})

	for err == nil {
		var chain *lineage
		if chain, err = r.lineage(ctx, k.Id); err != nil {
			break
		}
		if now := chain.current(); now.Id != k.Id {
			return now
		}

		select {
		case <-ctx.Done():
			err = fault.New(fault.Unavailable, "node %s did not store it within %s: its node.yaml must list the "+
				"key %s and a secret_store under rotate. Check the node's log and "+
				"iapmesh status", k.Rotator, storeTimeout, k.Name)
		case <-time.After(time.Second):
		}
	}

	diags.AddError("The secret of provisioning key "+k.Name+" is not stored", err.Error())
	return k
}

// Delete revokes the key and any predecessors that are still valid. Nodes that have joined keep running.
func (r *provisioningKey) Delete(
	ctx context.Context, req framework.DeleteRequest, resp *framework.DeleteResponse,
) {
	var id types.String
	resp.Diagnostics.Append(req.State.GetAttribute(ctx, path.Root("id"), &id)...)
	chain, err := r.lineage(ctx, id.ValueString())
	if fault.Is(err, fault.NotFound) {
		return
	}
	if err == nil {
		err = r.revoke(ctx, chain)
		r.mesh.nextChange(true)
	}
	if err != nil {
		resp.Diagnostics.AddError("Cannot revoke provisioning key "+id.ValueString(), err.Error())
	}
}

// revoke revokes every key in the lineage that can still be used or rotated.
func (r *provisioningKey) revoke(ctx context.Context, chain *lineage) error {
	for _, k := range chain.Keys {
		switch k.Key.State {
		case iapmeshv1.KeyState_KEY_STATE_REVOKED, iapmeshv1.KeyState_KEY_STATE_RETIRED:
			continue
		}
		_, err := iapmeshv1.NewKeyServiceClient(r.mesh).RevokeKey(ctx, &iapmeshv1.RevokeKeyRequest{Key: k.Key.Id,
			Cascade: iapmeshv1.Cascade_CASCADE_KEEP, Reason: "deleted in Terraform"})
		if err != nil {
			return err
		}
	}
	return nil
}

// ImportState imports a key by name or ID.
func (r *provisioningKey) ImportState(
	ctx context.Context, req framework.ImportStateRequest, resp *framework.ImportStateResponse,
) {
	framework.ImportStatePassthroughID(ctx, path.Root("id"), req, resp)
	resp.Diagnostics.Append(resp.State.SetAttribute(ctx, path.Root("key_wo_version"), 1)...)
}
