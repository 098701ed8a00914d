package main

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"

	"github.com/hashicorp/terraform-plugin-framework/diag"
	"github.com/hashicorp/terraform-plugin-framework/path"
	framework "github.com/hashicorp/terraform-plugin-framework/resource"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema"
	"github.com/hashicorp/terraform-plugin-framework/types"
	"github.com/hashicorp/terraform-plugin-go/tftypes"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/names"
	"github.com/iapmesh/iapmesh/node/resource"
)

// configResource implements iapmesh_config, a set of documents that is applied atomically. See
// docs/decisions/0137-terraform-applies-a-set-of-documents.md.
type configResource struct {
	inMesh
	kinds kindSchemas
	run   *configRun
}

// configRun holds the data shared by all iapmesh_config resources during one plan or apply. Its state maps
// are keyed by name.
type configRun struct {
	mu sync.Mutex
	// states holds the states seen during the plan, because Terraform passes no state when it plans the
	// creation of a replacement.
	states   map[string]configState
	replaced map[string]configState // passed from Delete to the Create of the replacement
	wanted   map[resource.Ref]bool  // the documents of all planned resources
	deleted  map[resource.Ref]bool
}

func (r *configRun) store(in *map[string]configState, name string, s configState) {
	r.mu.Lock()
	defer r.mu.Unlock()
	put(in, name, s)
}

func (r *configRun) load(from *map[string]configState, name string) configState {
	r.mu.Lock()
	defer r.mu.Unlock()
	return (*from)[name]
}

// Metadata implements resource.Resource.
func (*configResource) Metadata(
	_ context.Context, req framework.MetadataRequest, resp *framework.MetadataResponse,
) {
	resp.TypeName = req.ProviderTypeName + "_config"
}

// Schema implements resource.Resource.
func (*configResource) Schema(_ context.Context, _ framework.SchemaRequest, resp *framework.SchemaResponse) {
	resp.Schema = schema.Schema{
		MarkdownDescription: "Applies a set of routes, policies and other documents of mesh.yaml as one atomic " +
			"change. If any document has an error, nothing changes.",
		Attributes: map[string]schema.Attribute{
			"name": schema.StringAttribute{Required: true,
				MarkdownDescription: "Identifies this set of documents in the mesh, and must be unique there. 1 to 63 " +
					"characters: a-z, 0-9, `-` and `.`"},
			"documents": schema.DynamicAttribute{Optional: true, WriteOnly: true,
				MarkdownDescription: "A list or map of objects, each with a `kind` and the fields of that kind. Lists " +
					"and maps can be nested, and null elements are skipped"},
			"files": schema.MapAttribute{Optional: true, WriteOnly: true, ElementType: types.StringType,
				MarkdownDescription: "The contents of YAML files in the format of `iapmesh apply`, by the file name " +
					"to show in errors"},
			protectionArgument: schema.BoolAttribute{Optional: true,
				MarkdownDescription: "While it is `true` in the state, a plan that destroys this resource fails, " +
					"unless the environment variable `" + destroyVariable + "` is the mesh's trust domain"},
			"resources": schema.DynamicAttribute{Computed: true,
				MarkdownDescription: "All documents from `documents` and `files`, by keys such as `Route/wiki`. " +
					"The plan shows changes and drift here"},
			"owner_id": schema.StringAttribute{Computed: true,
				MarkdownDescription: "The owner that the mesh records for these resources"},
		},
	}
}

// ValidateConfig validates each document in isolation. Terraform calls it again when more values are known.
func (r *configResource) ValidateConfig(
	_ context.Context, req framework.ValidateConfigRequest, resp *framework.ValidateConfigResponse,
) {
	diags := &resp.Diagnostics
	if name := attributes(req.Config.Raw)["name"]; name.IsKnown() && !name.IsNull() {
		if err := names.Valid("name", stringAttribute(req.Config.Raw, "name")); err != nil {
			diags.AddAttributeError(path.Root("name"), "Invalid name", err.Error())
		}
	}

	readInput(r.kinds, req.Config.Raw, diags).checkDocuments(diags)
}

// Create implements resource.Resource.
func (r *configResource) Create(
	ctx context.Context, req framework.CreateRequest, resp *framework.CreateResponse,
) {
	prior := r.run.load(&r.run.replaced, stringAttribute(req.Config.Raw, "name"))
	state, keep := r.apply(ctx, prior, req.Config.Raw, resp.Private, &resp.Diagnostics)
	if keep {
		resp.State.Raw = tftypes.NewValue(req.Plan.Raw.Type(), state.attributes())
	}
}

// Update implements resource.Resource.
func (r *configResource) Update(
	ctx context.Context, req framework.UpdateRequest, resp *framework.UpdateResponse,
) {
	if !req.Plan.Raw.Equal(req.State.Raw) && equalExceptProtection(req.Plan.Raw, req.State.Raw) {
		resp.State.Raw = req.Plan.Raw // the mesh does not store deletion_protection
		return
	}

	state, _ := r.apply(ctx, configStateOf(req.State.Raw), req.Config.Raw, resp.Private, &resp.Diagnostics)
	resp.State.Raw = tftypes.NewValue(req.Plan.Raw.Type(), state.attributes())
}

// apply updates the mesh to match the resource's arguments. It returns the new state, and whether the mesh
// may contain resources that belong to that state. After a failure, the next refresh finds those resources by
// their owner ID.
func (r *configResource) apply(
	ctx context.Context, prior configState, config tftypes.Value, private privateState, diags *diag.Diagnostics,
) (state configState, keep bool) {
	name, existed := stringAttribute(config, "name"), prior.name != ""
	c := configChange{kinds: r.kinds, prior: prior, name: name, owner: prior.owner.named(name),
		input: readInput(r.kinds, config, diags), protection: attributes(config)[protectionArgument]}
	if diags.HasError() {
		return prior, existed
	}

	out := r.commit(ctx, c, diags)
	switch {
	case !diags.HasError():
		c.input.saveSources(ctx, private, diags)
		return c.state(), true
	case out.uncertain && !existed:
		return configState{name: name, owner: c.owner, protection: c.protection}, true
	}
	return prior, existed
}

// state returns the state after the change.
func (c configChange) state() configState {
	s := configState{name: c.name, owner: c.owner, protection: c.protection}
	for ref, d := range c.input.docs {
		put(&s.resources, ref, d.shown)
	}
	return s
}

// commit applies a change and adds its error or warnings to diags.
func (r *configResource) commit(ctx context.Context, c configChange, diags *diag.Diagnostics) configResult {
	// Load the mesh's existing warnings, so that only new ones are shown. If this fails, all are shown.
	_ = r.mesh.plan.load(ctx)

	out, err := c.commit(ctx, r.mesh)
	summary := fmt.Sprintf("Cannot apply iapmesh_config %q", c.name)
	if c.destroys {
		summary = fmt.Sprintf("Cannot delete iapmesh_config %q", c.prior.name)
	}

	if err != nil && errors.Is(ctx.Err(), context.Canceled) {
		err = errors.New("the apply was interrupted") // the call's own error would report a timeout
	}

	switch {
	case err != nil && out.uncertain:
		diags.AddError(summary, err.Error()+"\n\nThe mesh has either the whole change or none of it. Run "+
			"Terraform again to find out, and to finish the change.")
	case err != nil:
		diags.AddError(summary, err.Error()+"\n\nNone of its documents were changed.")
	default:
		c.warnOfResult(&r.mesh.plan, out, diags)
		r.mesh.deleteLeftovers(ctx, diags)
	}
	return out
}

// Read implements resource.Resource. It also finds the resources that an interrupted apply has created.
func (r *configResource) Read(ctx context.Context, req framework.ReadRequest, resp *framework.ReadResponse) {
	prior := configStateOf(req.State.Raw)
	state, err := r.read(ctx, prior)
	if err != nil {
		resp.Diagnostics.AddError(fmt.Sprintf("Cannot read iapmesh_config %q", prior.name),
			r.mesh.refreshError(err))
		return
	}

	r.run.store(&r.run.states, state.name, state)
	resp.State.Raw = tftypes.NewValue(req.State.Raw.Type(), state.attributes())
}

func (r *configResource) read(ctx context.Context, prior configState) (configState, error) {
	state := configState{name: prior.name, owner: prior.owner, protection: prior.protection}
	now, err := r.mesh.fetch(ctx, resource.Ref{})
	if err != nil {
		return state, err
	}

	inState := func(ref resource.Ref) bool { return prior.has(ref) || prior.isOwner(ownerIn(now, ref)) }
	for _, u := range now.unreadable {
		if inState(u.gap.Ref) {
			return state, errTooOld(u.gap)
		}
	}

	for _, doc := range now.docs {
		if !inState(doc.Ref()) {
			continue
		}

		v, _, err := r.kinds.refresh(doc, prior.resources[doc.Ref()])
		if err != nil {
			return state, fmt.Errorf("%s: %w", doc.Ref(), err)
		}
		put(&state.resources, doc.Ref(), v)
	}
	return state, nil
}

// Delete implements resource.Resource. As the first half of a replacement, it deletes nothing.
func (r *configResource) Delete(
	ctx context.Context, req framework.DeleteRequest, resp *framework.DeleteResponse,
) {
	prior := configStateOf(req.State.Raw)
	if successor, replaced := loadSuccessor(ctx, req.Private, &resp.Diagnostics); replaced {
		r.mesh.applying.Store(true)
		r.run.store(&r.run.replaced, prior.name, prior)
		r.run.store(&r.run.replaced, successor, prior)
		return
	}

	r.checkProtection(prior, "Nothing was destroyed that this resource holds or depends on.", &resp.Diagnostics)
	if !resp.Diagnostics.HasError() {
		c := configChange{kinds: r.kinds, prior: prior, input: new(configInput), destroys: true}
		r.commit(ctx, c, &resp.Diagnostics)
	}
}

// ImportState accepts an import ID of the form NAME, or NAME:KIND/NAME,KIND/NAME to include resources that
// are managed elsewhere. It runs during the plan, so it does not claim ownership.
func (r *configResource) ImportState(
	ctx context.Context, req framework.ImportStateRequest, resp *framework.ImportStateResponse,
) {
	state, err := r.imported(ctx, req.ID)
	if err != nil {
		resp.Diagnostics.AddError("Cannot import the iapmesh_config", err.Error()+"\n\nThe ID is the name of an "+
			"existing iapmesh_config, or a name with the resources to take over, such as "+
			"main:Settings/mesh,Route/wiki.")
		return
	}
	resp.State.Raw = tftypes.NewValue(resp.State.Raw.Type(), state.attributes())
}

func (r *configResource) imported(ctx context.Context, id string) (configState, error) {
	name, list, _ := strings.Cut(id, ":")
	wanted := configState{name: name}
	if err := names.Valid("name", name); err != nil {
		return wanted, err
	}

	for text := range strings.FieldsFuncSeq(list, func(c rune) bool { return c == ',' }) {
		kind, name, _ := strings.Cut(strings.TrimSpace(text), "/")
		kind, err := resource.CanonicalKind(kind)
		if err != nil {
			return wanted, err
		}
		put(&wanted.resources, resource.Ref{Kind: kind, Name: name}, tftypes.Value{})
	}

	state, err := r.read(ctx, wanted)
	if err != nil {
		return state, err
	}
	for _, ref := range orderedRefs(wanted.resources) {
		if !state.has(ref) {
			return state, fault.New(fault.NotFound, "the mesh has no %s", ref)
		}
	}
	if len(state.resources) == 0 {
		return state, fault.New(fault.NotFound,
			"no resource of the mesh belongs to an iapmesh_config named %q", name)
	}
	return state, nil
}
