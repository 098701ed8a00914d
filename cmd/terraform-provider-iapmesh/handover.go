package main

import (
	"bytes"
	"context"
	"maps"
	"slices"
	"strings"

	"github.com/hashicorp/terraform-plugin-framework/diag"

	"github.com/iapmesh/iapmesh/internal/diag/finding"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/resource"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// When a count list changes from [a, b, c] to [b, c], Terraform renames a to b, renames b to c and deletes c,
// in any order and possibly one at a time. So a name can pass from one Terraform resource to another, and an
// old name that is still in use stays in the mesh as a leftover until the run has updated its dependents. See
// docs/decisions/0111-terraform-owns-and-renames-resources.md.
//
// Replacing such a resource would never finish, because Terraform deletes a resource before it updates its
// dependents.

// release describes a name that a Terraform resource gives up in this run.
type release struct {
	owner string
	state resource.Document // if set, the mesh must still have this version when another resource takes over
	// deleteLeftover is set if Terraform considers the name gone, so that the provider has to delete it.
	deleteLeftover func(context.Context) (finding.List, error)
}

// release makes a name available to other resources. It reports whether the name was newly released.
func (l *ledger) release(ref resource.Ref, r release) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.claimed[ref] {
		return false
	}

	_, known := l.released[ref]
	put(&l.released, ref, r)
	return !known
}

func (l *ledger) releaseOf(ref resource.Ref) (release, bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	r, ok := l.released[ref]
	return r, ok
}

func (l *ledger) leftovers() map[resource.Ref]release {
	l.mu.Lock()
	defer l.mu.Unlock()
	all := maps.Clone(l.released)
	maps.DeleteFunc(all, func(_ resource.Ref, r release) bool { return r.deleteLeftover == nil })
	return all
}

// mayTake reports whether the planned name is free, or names a resource that the change may adopt or replace.
func (c change) mayTake(now *stored, run *ledger) bool {
	ref := c.after.Ref()
	if !now.has(ref) || now.hasIdentical(c.after) || now.isOwnedBy(ref, c.owner) {
		return true
	}

	r, released := run.releaseOf(ref)
	return released && now.belongsTo(ref, r.owner) &&
		(r.state.Spec == nil || bytes.Equal(run.base(r.state, now), now.hashes[ref.String()]))
}

// shifts reports whether a rename takes the name of another resource, as the elements of a count list do.
func (c change) shifts(now *stored, run *ledger) bool {
	_, released := run.releaseOf(c.after.Ref())
	_, vacated := run.vacancyOf(c.after.Ref())
	return released || vacated || now.has(c.after.Ref())
}

// mayKeepOldName reports whether a rename may leave its old name in the mesh for now.
func (c change) mayKeepOldName(now *stored, run *ledger) bool {
	if c.shifts(now, run) {
		return true
	}

	// Do not keep the old name if a forbid rule could stay attached to it. That would happen if a resource that
	// Terraform does not manage refers to the name. It would also happen briefly for a zone, because its routes
	// and policies move one by one.
	old := c.before.Ref()
	return old.Kind != "Zone" && !slices.ContainsFunc(now.docs,
		func(doc resource.Document) bool { return refersTo(doc, old) && !now.isFromTerraform(doc) })
}

// keepingOldName returns a copy of a rename request that does not delete the old name. Both names get the
// same owner ID, which lets a later run recognize the leftover.
func (c change) keepingOldName(req *iapmeshv1.ApplyRequest, now *stored) *iapmeshv1.ApplyRequest {
	old, owner := c.before.Ref(), req.Owners[c.after.Ref().String()]
	kept := &iapmeshv1.ApplyRequest{Resources: slices.Clone(req.Resources), Base: req.Base,
		Owners: maps.Clone(req.Owners)}

	if doc, ok := now.document(old); ok && !now.isOwnedBy(old, owner) {
		kept.Resources = append(kept.Resources, messageOf(doc))
		kept.Owners[old.String()] = owner
	}
	return kept
}

// deleteLater marks a resource as a leftover, for deleteLeftovers to delete once it is unused.
func (m *mesh) deleteLater(ref resource.Ref, owner string) {
	m.run.release(ref, release{owner: owner, deleteLeftover: func(ctx context.Context) (finding.List, error) {
		resp, err := iapmeshv1.NewConfigServiceClient(m).DeleteResource(ctx,
			&iapmeshv1.DeleteResourceRequest{Kind: ref.Kind, Name: ref.Name, Owner: &owner})
		return resp.GetFindings(), err
	}})
}

// deleteLeftovers deletes the leftovers that are no longer in use. It runs after every change, because the
// provider is not told which change is the last.
func (m *mesh) deleteLeftovers(ctx context.Context, diags *diag.Diagnostics) {
	for progress := true; progress && len(m.run.leftovers()) > 0; {
		now, err := m.fetch(ctx, resource.Ref{})
		if err != nil {
			diags.AddWarning("Cannot delete the old names of renamed resources", err.Error())
			return
		}

		progress = false
		for ref := range m.run.leftovers() {
			if !now.isReferenced(ref) && m.deleteLeftover(ctx, ref, diags) {
				progress = true
				m.nextChange(true)
			}
		}
	}
}

func (m *mesh) deleteLeftover(ctx context.Context, ref resource.Ref, diags *diag.Diagnostics) (deleted bool) {
	defer m.run.lock(ref)()
	r, _ := m.run.releaseOf(ref)
	if r.deleteLeftover == nil { // a concurrent change has reused or deleted the name
		return false
	}

	warnings, err := r.deleteLeftover(ctx)
	switch {
	case fault.Is(err, fault.Invalid): // the resource is still in use
		return false
	case err != nil && !fault.Is(err, fault.NotFound):
		diags.AddWarning("Cannot delete "+ref.String(), err.Error())
		return false
	}

	m.run.release(ref, release{owner: r.owner})
	m.warnOfDeleted(ref, warnings, diags)
	return true
}

// warnOfLeftovers warns about the old names of a renamed resource that are still in the mesh.
func (m *mesh) warnOfLeftovers(kind string, names []string, diags *diag.Diagnostics) {
	var left []string
	for _, name := range names {
		ref := resource.Ref{Kind: kind, Name: name}
		if r, _ := m.run.releaseOf(ref); r.deleteLeftover != nil {
			left = append(left, ref.String())
		}
	}

	if len(left) > 0 {
		diags.AddWarning("An old name was still in use during a rename", "This apply deletes "+
			strings.Join(left, ", ")+" when nothing refers to it anymore, unless another resource takes the name. "+
			"If a reference remains, the next plan shows the rename again.")
	}
}

// ownedNames returns the names in o.Names that still exist in the mesh and are owned by o.Owner.
func (m *mesh) ownedNames(ctx context.Context, kind string, o ownership) (names []string, err error) {
	for _, name := range o.Names {
		ref := resource.Ref{Kind: kind, Name: name}
		now, err := m.fetch(ctx, ref)
		if err != nil {
			return nil, err
		}
		if now.isOwnedBy(ref, o.Owner) {
			names = append(names, name)
		}
	}
	return names, nil
}

// vacancy records a rename that freed a name, and the resources whose references were updated to follow it.
type vacancy struct {
	rename    change
	followers []follower
}

// returningFollowers handles a change that recreates a resource that was renamed earlier in this run. It
// returns the updates that point references back to the original name. For example, inserting n before a in a
// count list looks like renaming a to n, until the next element takes the name a.
func (c change) returningFollowers(now *stored, run *ledger) (updates []follower, err error) {
	v, vacated := run.vacancyOf(c.after.Ref())
	if !vacated || !c.takesName() {
		return nil, nil
	}

	// If the two resources differ, the provider cannot tell which one the references are meant for.
	if v.rename.before.Hash != c.after.Hash {
		return nil, fault.New(fault.Conflict, "this run renamed another resource that had this name, and "+
			"updated the rules that referred to it. Plan and apply again so that Terraform corrects those rules too")
	}

	for _, f := range v.followers {
		doc, exists := now.document(f.after.Ref())
		if !exists || run.hasWritten(doc.Ref()) || c.renames() && doc.Ref() == c.before.Ref() {
			continue
		}

		after, err := withRenamed(doc, v.rename.after.Ref(), c.after.Ref().Name)
		if err != nil {
			return nil, err
		}
		updates = append(updates, follower{before: doc.Hash, after: after})
	}
	return updates, nil
}
