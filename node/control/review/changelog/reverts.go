package changelog

import (
	"bytes"
	"context"
	"fmt"
	"slices"
	"sync"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/diag/finding"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/resource/confighistory"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// maxNamedFields limits the fields in the text of one finding.
const maxNamedFields = 5

// Proposal is a change that has not been committed yet.
type Proposal struct {
	By      string // the author, in the format of ConfigChange.By
	Request *iapmeshv1.ApplyRequest
	Changes []*iapmeshv1.ResourceChange // including the request's unchanged resources

	// ReadOnly is set if the caller cannot apply the change. A read-only Service, such as the CI job of a pull
	// request, is treated as the Service that last applied each resource when looking for reverts.
	ReadOnly bool
}

// Comparison is the result of comparing a proposal with what its writer last applied.
type Comparison struct {
	// Reverts has one finding per resource and later change that the proposal reverts.
	Reverts finding.List
	// Deliberate contains the Reverts that the writer evidently intends, and so does not have to confirm.
	Deliberate map[*iapmeshv1.Finding]bool
	// Reapplied lists the unchanged resources whose current version the writer applies for the first time. The
	// caller must record them, because the writer's next proposal is compared with that version.
	//
	// This lets CI adopt an existing configuration, and lets a file catch up with edits made in the console.
	// Recording an unchanged apply rewrites the manifest, but keeps its digest and adds no row to iapmesh
	// history.
	Reapplied []*iapmeshv1.Resource
}

// trail is the history of a resource since the proposal's writer last applied it.
type trail struct {
	ref      resource.Ref
	proposed *iapmeshv1.ResourceChange
	writer   writer
	later    []write // changes by other writers, newest first
	// found is true if the history contains the writer's own write that precedes the changes in later.
	found  bool
	pruned *write // the writer's last write, if it pruned a route
	// replaced is the hash of the version that the writer's last write replaced, if any.
	replaced []byte

	// inherited is set if the trail ends at a Service's last apply instead of the writer's own, because the
	// writer may be using a copy of that Service's files.
	inherited bool
}

func (t *trail) unchanged() bool { return t.proposed.Action == "unchanged" }

// Compare finds the places where a proposal reverts another writer's later change by restoring what its own
// writer last applied (docs/decisions/0124). It reads the history at most once, back to the writer's last
// apply of each resource. If a Service has applied a resource since then, files are also compared with that
// Service's version.
//
// A stale file usually has an edit of its own, so comparing hashes would miss most reverts. Rules have no
// names, so they are matched by the groups and users that they apply to. A dry run without changes reads no
// history.
func Compare(ctx context.Context, s Store, p Proposal) (Comparison, error) {
	p = p.asApplier()

	out := Comparison{Deliberate: map[*iapmeshv1.Finding]bool{}}
	trails := p.trails()
	if len(trails) == 0 {
		return out, nil
	}

	history, err := newWalk(ctx, s)
	if err != nil {
		return out, err
	}
	p.follow(history, trails)

	created, recreates := sync.OnceValue(p.created), p.onlyRecreates(trails)
	named := map[[2]string]bool{}
	for _, t := range trails {
		var reverts finding.List
		switch {
		case t.unchanged() && !t.found:
			out.Reapplied = append(out.Reapplied, &iapmeshv1.Resource{Kind: t.ref.Kind, Name: t.ref.Name})
		case t.pruned != nil && len(t.later) == 0:
			if reverts, err = p.lostRequirements(ctx, s, t); err != nil {
				reverts = t.uncertain(*t.pruned, err)
			}
		case t.found && len(t.later) > 0:
			if reverts, err = t.reverts(ctx, s, created); err != nil {
				reverts = t.uncertain(t.later[0], err)
			}
		}

		// Avoid duplicates: a resource's own and inherited trails can lead to the same revision.
		for _, f := range reverts {
			if key := [2]string{t.ref.String(), f.Revision}; !t.inherited || !named[key] {
				out.Reverts, named[key] = append(out.Reverts, f), true
				out.Deliberate[f] = recreates || p.isDeliberate(t)
			}
		}
	}
	return out, ctx.Err()
}

// isDeliberate reports whether the writer means to overwrite the later changes in a trail. Only files can be
// stale. An edit starts from the current version, and Terraform and the Ingress controller exist to correct
// drift.
func (p Proposal) isDeliberate(t *trail) bool {
	if !t.writer.usesFiles() {
		return true
	}

	// An export whose base is the current version includes the later changes. But its base is also current if
	// another writer has undone what the writer last applied from that same export.
	ref := t.ref.String()
	base, current := p.Request.Base[ref], resource.HashOf(t.ref, t.proposed.Before)
	return p.Request.Exports[ref] != "" && bytes.Equal(base, current[:]) && !bytes.Equal(base, t.replaced)
}

// onlyRecreates reports whether all that the proposal does is create resources that its own author has
// deleted, as in "iapmesh delete" followed by "iapmesh apply". There is no other reason to apply such files.
func (p Proposal) onlyRecreates(trails []*trail) bool {
	return !slices.ContainsFunc(trails, func(t *trail) bool {
		if t.unchanged() || t.inherited {
			return false
		}
		return t.proposed.Action != "create" || len(t.later) != 1 || t.later[0].writer.by != p.By ||
			t.later[0].change.Reason != "" // "iapmesh delete" takes no reason
	})
}

// asApplier returns the proposal as if it came from the Service named in "diff --applied-by", if any.
func (p Proposal) asApplier() Proposal {
	if service := (writer{by: p.Request.Via}); p.Request.DryRun && service.isService() {
		p.By, p.ReadOnly = service.by, false
	}
	return p
}

// uncertain returns a finding for a version that cannot be read. A corrupt version must not block the change,
// because the change may be what repairs it.
func (t *trail) uncertain(w write, err error) finding.List {
	return finding.List{t.finding(w, fmt.Sprintf("cannot be compared (%v), and may revert", err))}
}

// trails returns empty trails for each resource whose history must be checked. A resource's inherited trail
// follows its own trail.
func (p Proposal) trails() (trails []*trail) {
	via := Via(p.Request)
	if via == confighistory.ViaUndo {
		return nil
	}

	// Via also returns ViaFile for API clients that send no file, so check for files explicitly.
	hasFiles := p.Request.FromFiles || p.Request.Via == via
	for _, ch := range p.Changes {
		if ch.Action == "unchanged" && (p.Request.DryRun || via == confighistory.ViaEdit) {
			continue
		}

		ref := resource.Ref{Kind: ch.Kind, Name: ch.Name}
		own := trail{ref: ref, proposed: ch, writer: newWriter(p.By, via, p.Request.Exports[ref.String()])}
		trails = append(trails, &own)

		// An exported file needs no inherited trail, because it records the configuration that it was exported
		// from, and thus which changes it already includes.
		if hasFiles && !own.unchanged() && own.writer.usesFiles() && !own.writer.exported {
			inherited := own
			inherited.inherited = true
			trails = append(trails, &inherited)
		}
	}
	return trails
}

// follow walks the history backward and adds each write to the trails of its resource.
func (p Proposal) follow(history *walk, trails []*trail) {
	pending := make(map[resource.Ref][]*trail, len(trails))
	for _, t := range trails {
		pending[t.ref] = append(pending[t.ref], t)
	}

	for w := range history.writes() {
		pending[w.ref] = slices.DeleteFunc(pending[w.ref], func(t *trail) bool { return p.extend(t, w) })
		if len(pending[w.ref]) == 0 {
			delete(pending, w.ref)
		}
		if len(pending) == 0 {
			return
		}
	}
}

// extend adds the next older write to a trail, and reports whether the trail ends there.
func (p Proposal) extend(t *trail, w write) (ends bool) {
	switch {
	case t.unchanged() && t.writer.isPipeline() && w.writer.isPipeline() && w.writer.by != p.By:
		return true // record the apply, so that the other Service no longer prunes the resource
	case t.unchanged() && t.writer.usesFiles() && w.writer.via == confighistory.ViaTerraform:
		return true // record the apply, so that Handovers reports Terraform's claim only once
	case t.inherited && p.isOwn(t, w):
		return true // the writer's own version is newer than any Service's
	case p.isBaseline(t, w):
		t.found = true
		t.replaced = w.changed.GetHashBefore()
		if t.ref.Kind == "Route" && t.writer.usesFiles() && w.changed.GetAction() == "delete" {
			deletion := w
			t.pruned = &deletion
		}
		return true
	case w.changed == nil:
		return false
	case t.unchanged():
		return true
	}

	t.later = append(t.later, w)
	return false
}

// isBaseline reports whether an earlier write came from the files that the trail compares the proposal with.
func (p Proposal) isBaseline(t *trail, w write) bool {
	return p.isOwn(t, w) || t.inherited && w.writer.isPipeline()
}

// isOwn reports whether an earlier write counts as an apply by the trail's writer.
func (p Proposal) isOwn(t *trail, w write) bool {
	switch {
	case t.writer.same(w.writer):
		return true
	case t.writer.via == confighistory.ViaTerraform:
		// Terraform can replace a resource by calling DeleteResource without an owner, so the deletion is not
		// marked as Terraform's.
		return w.writer.by == p.By && w.changed.GetAction() == "delete" && w.change.Reason == ""
	case !t.writer.usesFiles():
		return false
	case t.writer.export != "":
		// Treat an unchanged export as already applied by the same author, even if its ID differs. Each export
		// has a new ID, so recording every unchanged export would fill the history.
		return t.unchanged() && w.writer.by == p.By && w.writer.via == t.writer.via
	case t.writer.exported:
		return false
	case w.writer.via == confighistory.ViaSetup:
		return w.writer.by == p.By || !t.unchanged() && p.derivesFrom(w.change)
	}

	// A deletion has no export ID, even if the pipeline's files are an export.
	return t.writer.isPipeline() && w.writer.isPipeline() && (p.ReadOnly || w.writer.by == p.By) &&
		(w.writer.export == "" || t.proposed.Action == "delete")
}

// derivesFrom reports whether the proposal appears to be the file that setup wrote, applied by another
// administrator. That is the case if it has most of setup's resources, and at least one of them is unedited.
func (p Proposal) derivesFrom(setup *iapmeshv1.ConfigChange) bool {
	shared, unedited := 0, false
	for _, r := range setup.Resources {
		for _, ch := range p.Changes {
			if ch.Kind == r.Kind && ch.Name == r.Name && ch.Action != "delete" {
				hash := resource.HashOf(refOf(r), ch.After)
				shared++
				unedited = unedited || bytes.Equal(hash[:], r.HashAfter)
			}
		}
	}
	return unedited && 2*shared > len(setup.Resources)
}

// reverts compares the writer's last version, the current version and the proposed version.
func (t *trail) reverts(ctx context.Context, s Store, created func() []newResource) (finding.List, error) {
	lastHash := t.later[len(t.later)-1].changed.HashBefore
	existed, proposedHash := len(lastHash) > 0, resource.HashOf(t.ref, t.proposed.After)

	switch {
	case !existed && t.proposed.Action == "delete":
		i := slices.IndexFunc(t.later, func(w write) bool { return w.changed.Action == "create" })
		return finding.List{t.finding(t.later[i], "deletes the resource again, which reverts")}, nil
	case !existed:
		return nil, nil
	case t.writer.via == confighistory.ViaEdit && !bytes.Equal(lastHash, proposedHash[:]):
		return nil, nil // an edit starts from the current version, so it has no stale fields
	}

	last, err := readVersion(ctx, s, t.ref, lastHash)
	if err != nil {
		return nil, err
	}
	applied, current := flatten(last.GetSpec()), flatten(t.proposed.Before)
	if t.proposed.Action == "create" {
		if t.ref.Kind == "Route" && !(newResource{t.ref, flatten(t.proposed.After)}).replaces(applied) {
			return nil, nil // the new route is an unrelated application with the same name
		}
		return finding.List{t.finding(t.later[0], "creates the resource again, which reverts")}, nil
	}
	if t.proposed.Action != "delete" {
		return t.attribute(ctx, s, current, restored(applied, current, flatten(t.proposed.After)))
	}

	var values []value
	for _, next := range created() {
		if next.ref.Kind == t.ref.Kind && (next.replaces(applied) || next.replaces(current)) {
			for _, v := range restored(applied, current, next.fields) {
				v.where = " in " + next.ref.String()
				values = append(values, v)
			}
		}
	}
	return t.attribute(ctx, s, current, values)
}

// attribute blames each restored value on the last change that altered it, and returns a finding for each
// such change.
func (t *trail) attribute(ctx context.Context, s Store, after fields, values []value) (finding.List, error) {
	var out finding.List
	for i, w := range t.later {
		if len(values) == 0 {
			break
		}

		previous := w.changed.HashBefore
		if w.changed.Action == "create" {
			previous = t.later[i+1].changed.HashBefore // the version that was deleted
		}
		version, err := readVersion(ctx, s, t.ref, previous)
		if err != nil {
			return nil, err
		}
		before := flatten(version.GetSpec())

		var paths, admitted []string
		values = slices.DeleteFunc(values, func(v value) bool {
			altered := v.differs(before, after)
			if altered {
				paths = append(paths, v.path+v.where)
				admitted = append(admitted, v.admits(before, after)...)
			}
			return altered
		})
		if len(paths) > 0 {
			effect := "restores the earlier " + someOf(paths) + ", which reverts"
			if len(admitted) > 0 {
				effect = "lets " + someOf(admitted) + " in again: it " + effect
			}
			out = append(out, t.finding(w, effect))
		}
		after = before
	}
	return out, nil
}

func someOf(names []string) string {
	slices.Sort(names)
	return phrase.Some(slices.Compact(names), maxNamedFields)
}

// finding describes the revert of a write. effect is the part of the sentence before the revision.
func (t *trail) finding(w write, effect string) *iapmeshv1.Finding {
	revision, reason := state.RevisionOf(w.change.Revision).String(), confighistory.Reason(w.change.Reason)
	text := fmt.Sprintf("%s: this change %s revision %s by %s at %s (%s). To review that revision, run: "+
		"iapmesh history %s", t.ref, effect, revision, confighistory.Author(w.change),
		phrase.Time(state.Time(w.change.At)), reason, revision)

	code := diag.FindingRevert
	if t.inherited && !t.writer.isPerson() {
		code = diag.FindingInheritedRevert
	}

	f := finding.New(code, text, finding.Object(t.ref.String()))
	f.Revision = revision
	return f
}
