package main

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/hashicorp/terraform-plugin-go/tftypes"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/resource/confighistory"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// maxListed is the maximum number of resources to list in one message.
const maxListed = 10

// configChange is the creation, update or deletion of an iapmesh_config.
type configChange struct {
	kinds kindSchemas
	prior configState  // zero for a creation
	name  string       // empty for a deletion, and while it is unknown
	owner configOwner  // owner of the documents after the change
	input *configInput // empty for a deletion

	protection tftypes.Value // deletion_protection after the change

	emptied  []string // the arguments that have lost all of their documents; set only in a plan
	destroys bool
	isNoOp   bool // the plan changes at most deletion_protection, so the mesh stays as it is
}

// configRequest is the single ApplyRequest that carries out a configChange against the current configuration.
type configRequest struct {
	*iapmeshv1.ApplyRequest

	now     *stored
	stored  map[resource.Ref]resource.Document // now.docs, indexed by Ref
	changed []resource.Document                // the documents that are created or updated
	deleted []resource.Ref

	// These maps hold each resource's owner before the change.
	taken    map[resource.Ref]configOwner // taken over from another writer
	lost     map[resource.Ref]configOwner // still in the input, but taken over by another Terraform resource
	released map[resource.Ref]configOwner // removed from the input, but not owned by this state
}

func (r *configRequest) isEmpty() bool { return len(r.Resources)+len(r.Delete) == 0 }

// request decides which resources to write, take over and delete. It skips documents whose values are still
// unknown. Its errors are of kind Conflict.
func (c configChange) request(ctx context.Context, m *mesh, now *stored) (*configRequest, error) {
	r := &configRequest{now: now, stored: make(map[resource.Ref]resource.Document, len(now.docs)),
		ApplyRequest: &iapmeshv1.ApplyRequest{Via: confighistory.ViaTerraform, Base: map[string][]byte{},
			Owners: map[string]string{}}}
	for _, doc := range now.docs {
		r.stored[doc.Ref()] = doc
	}
	for _, u := range now.unreadable {
		if _, wanted := c.input.docs[u.gap.Ref]; wanted || c.prior.has(u.gap.Ref) {
			return nil, errTooOld(u.gap)
		}
	}

	if err := c.checkName(r); err != nil {
		return nil, err
	}
	if err := c.addDocuments(r); err != nil {
		return nil, err
	}
	c.addDeletions(r)
	return r, c.checkForbids(ctx, m, r)
}

// checkName returns Conflict if another iapmesh_config has the same name, unless this change adopts all of
// that config's resources.
func (c configChange) checkName(r *configRequest) error {
	if c.name == "" || c.name == c.prior.name {
		return nil
	}

	var others []string
	for _, doc := range r.now.docs {
		owner := ownerIn(r.now, doc.Ref())
		d, wanted := c.input.docs[doc.Ref()]
		adopted := wanted && (!d.known() || r.now.hasIdentical(d.doc))
		if owner.hasName(c.name) && !c.prior.isOwner(owner) && !adopted {
			others = append(others, doc.Ref().String())
		}
	}
	if len(others) == 0 {
		return nil
	}

	return fault.New(fault.Conflict, "the mesh already has an iapmesh_config named %q, and its documents "+
		"differ: %s. If it is a different iapmesh_config, choose another name. If only the address changes, "+
		"use a moved block. If it is being replaced, apply the edit first. If the state has lost it, run: "+
		"terraform import ADDRESS %[1]s", c.name, phrase.Some(others, maxListed))
}

func (c configChange) addDocuments(r *configRequest) error {
	var existing, foreign []string
	for _, ref := range c.input.refs() {
		d, owner := c.input.docs[ref], ownerIn(r.now, ref)
		differs := d.known() && !r.now.hasIdentical(d.doc)

		switch {
		case !r.now.has(ref), c.prior.mayDelete(r.stored[ref], owner):
		case !c.prior.has(ref) && differs:
			existing = append(existing, ref.String())
			continue
		case !c.prior.has(ref), c.prior.isImported(), owner == "":
			put(&r.taken, ref, owner)
		case differs:
			foreign = append(foreign, fmt.Sprintf("%s (now managed by %s)", ref, owner.describe()))
			continue
		default:
			put(&r.lost, ref, owner)
			continue
		}
		if !d.known() {
			continue
		}

		key := ref.String()
		r.Base[key] = d.doc.Hash[:] // an earlier attempt may have committed this version
		if differs {
			r.Base[key], r.changed = c.base(r, ref), append(r.changed, d.doc)
		}
		if differs || owner != c.owner {
			// Setting the source protects the resource from --prune even after a restore erases its owner.
			d.doc.Source = terraformSource
			r.Resources, r.Owners[key] = append(r.Resources, messageOf(d.doc)), string(c.owner)
		}
	}

	var errs []error
	if len(existing) > 0 {
		errs = append(errs, fault.New(fault.Conflict, "the mesh already has a different %s. To take a resource "+
			"over, first apply it as the mesh has it (iapmesh get -o yaml), and edit it afterwards. A new "+
			"iapmesh_config can import it instead: terraform import ADDRESS %s:%s",
			phrase.Some(existing, maxListed), c.name, strings.Join(existing, ",")))
	}
	if len(foreign) > 0 {
		errs = append(errs, fault.New(fault.Conflict, "this iapmesh_config would overwrite %s. Remove the "+
			"document from this iapmesh_config, which leaves it in the mesh", phrase.Some(foreign, maxListed)))
	}
	return errors.Join(errs...)
}

// base returns the base hash to send for a resource, so that the leader accepts the change only if the
// resource is unchanged since the plan.
func (c configChange) base(r *configRequest, ref resource.Ref) []byte {
	if !c.prior.has(ref) {
		return nil
	}

	if doc, ok := r.stored[ref]; ok {
		if _, same, _ := c.kinds.refresh(doc, c.prior.resources[ref]); same {
			return r.now.hashes[ref.String()]
		}
	}
	return make([]byte, len(resource.Document{}.Hash)) // force a conflict, whose message names who changed it
}

func (c configChange) addDeletions(r *configRequest) {
	if c.input.incomplete {
		return
	}

	for _, doc := range r.now.docs {
		ref, owner := doc.Ref(), ownerIn(r.now, doc.Ref())
		_, wanted := c.input.docs[ref]
		switch {
		case wanted:
			continue
		case c.prior.has(ref) && c.prior.mayDelete(doc, owner):
			r.Base[ref.String()] = c.base(r, ref)
		case c.prior.has(ref):
			put(&r.released, ref, owner)
			continue
		case c.destroys && c.prior.isOwner(owner): // created by an apply whose response was lost
		default:
			continue
		}
		r.deleted, r.Delete = append(r.deleted, ref), append(r.Delete, ref.String())
	}

	// The leader skips a deletion if the resource's owner has changed since the configuration was read.
	// Skipping a route while deleting its forbid policy would leave the route unprotected. So if any policy is
	// deleted, send the routes without an owner, so that the leader does not skip them.
	withPolicy := slices.ContainsFunc(r.deleted, func(ref resource.Ref) bool { return ref.Kind == "Policy" })
	for _, ref := range r.deleted {
		if ref.Kind != "Route" || !withPolicy {
			r.Owners[ref.String()] = r.now.owners[ref.String()]
		}
	}
}

// checkForbids returns Conflict if the change would delete a forbid policy whose route stays in the mesh
// under another owner.
func (c configChange) checkForbids(ctx context.Context, m *mesh, r *configRequest) error {
	if len(r.released) == 0 || len(r.deleted) == 0 {
		return nil
	}

	config := m.compile(ctx, r.now).config
	var errs []error
	for _, route := range orderedRefs(r.released) {
		if route.Kind != "Route" {
			continue
		}

		forbids := forbidsOn(config, route.Name)
		for _, ref := range r.deleted {
			policy, ok := r.stored[ref].Spec.(*resource.Policy)
			if !ok || c.hasCedar(policy.Cedar) || config != nil && !slices.Contains(forbids, ref.Name) {
				continue
			}
			errs = append(errs, fault.New(fault.Conflict, "%s stays in the mesh, because it is now managed by %s, "+
				"and would lose the forbid in %s. Move the policy there too, keep it here, or delete the route",
				route, r.released[route].describe(), ref))
		}
	}
	return errors.Join(errs...)
}

// hasCedar reports whether the input has a policy with this text, as it does after a rename.
func (c configChange) hasCedar(text string) bool {
	for _, d := range c.input.docs {
		if policy, ok := d.doc.Spec.(*resource.Policy); ok && policy.Cedar == text {
			return true
		}
	}
	return false
}

// handovers returns warnings about the resources whose owner changes or has changed.
func (r *configRequest) handovers() (all []warning) {
	add := func(summary, format string, owners map[resource.Ref]configOwner) {
		byManager := map[string][]string{}
		var managers, texts []string
		for _, ref := range orderedRefs(owners) {
			manager := owners[ref].describe()
			if byManager[manager] == nil {
				managers = append(managers, manager)
			}
			byManager[manager] = append(byManager[manager], ref.String())
		}

		for _, manager := range managers {
			texts = append(texts, fmt.Sprintf(format, manager, strings.Join(byManager[manager], ", ")))
		}
		all = append(all, warning{summary: summary, texts: texts})
	}

	add("The iapmesh_config takes over existing resources",
		"From %s: %s. Remove them from their previous configuration.", r.taken)
	add("Some documents have another manager", "Now managed by %s: %s. Remove them from this iapmesh_config. "+
		"To take them back, add them again in a later apply.", r.lost)
	add("Some resources stay in the mesh", "Only removed from this state, because they are managed by %s: %s.",
		r.released)
	return all
}
