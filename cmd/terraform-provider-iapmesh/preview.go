package main

import (
	"bytes"
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/hashicorp/terraform-plugin-framework/diag"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/node/access"
	"github.com/iapmesh/iapmesh/node/resource"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const (
	// leaderTimeout is how long a plan waits for the leader's first answer. A plan that only creates resources
	// must also pass without a mesh.
	leaderTimeout = 10 * time.Second
	// dryRunBudget limits the time of all dry runs of one plan, added up.
	dryRunBudget = 5 * time.Minute

	uncheckedSummary = "The plan has changes that the leader has not checked"
	checkedAlone     = "Not checked: the effect of this plan's other changes, because the provider sees one " +
		"resource at a time."
	useMoved = "If only the resource's address changes, use a moved block."
)

// previewer shows the leader's dry runs during one plan. It only ever adds warnings, so that a plan passes
// whatever the leader answers.
type previewer struct {
	mesh *mesh

	once         sync.Once
	now          *stored
	known        map[string]bool // the warnings that the mesh has without any change
	tracksOwners bool
	err          error // why there are no dry runs

	mu      sync.Mutex
	planned map[resource.Ref]plannedChange
	kept    map[resource.Ref]bool // resources that stay in the state under some address
	deleted map[resource.Ref]bool
	checked int
	spent   time.Duration
}

// plannedChange is a change together with what its request does to other resources.
type plannedChange struct {
	change
	deletes   []string
	followers []follower
}

// load reads the configuration in force, once for the whole plan.
func (p *previewer) load(ctx context.Context) error {
	p.once.Do(func() { p.err = p.ask(ctx) })
	return p.err
}

func (p *previewer) ask(ctx context.Context) (err error) {
	probe, cancel := context.WithTimeout(ctx, leaderTimeout)
	defer cancel()
	if _, err := p.mesh.fetch(probe, resource.Ref{Kind: "Settings", Name: settingsName}); err != nil {
		return err
	}

	if p.now, err = p.mesh.fetch(ctx, resource.Ref{}); err != nil {
		return err
	}

	// The leader may refuse the stored configuration; the dry run of each change will then say why.
	resp, err := p.send(ctx, new(iapmeshv1.ApplyRequest))
	if err != nil && !isRefusal(err) {
		return err
	}
	p.tracksOwners = err != nil || resp.TracksOwners
	for _, text := range resp.GetWarnings() {
		put(&p.known, text, true)
	}
	return nil
}

// send makes a dry run of a request. It leaves out the bases: Terraform shows others' changes by itself.
func (p *previewer) send(ctx context.Context, req *iapmeshv1.ApplyRequest) (*iapmeshv1.ApplyResponse, error) {
	return iapmeshv1.NewConfigServiceClient(p.mesh).Apply(ctx,
		&iapmeshv1.ApplyRequest{DryRun: true, Resources: req.Resources, Delete: req.Delete})
}

// isRefusal tells the leader's verdict on a change from a failure to get one.
func isRefusal(err error) bool {
	return fault.Is(err, fault.Invalid) || fault.Is(err, fault.NotFound) || fault.Is(err, fault.Conflict) ||
		fault.Is(err, fault.Exhausted)
}

// ready reports whether another dry run is possible, and otherwise warns that there is none.
func (p *previewer) ready(ctx context.Context, ref resource.Ref, diags *diag.Diagnostics) bool {
	if err := p.load(ctx); err != nil {
		warnUnchecked(ref, err.Error(), diags)
		return false
	}

	p.mu.Lock()
	defer p.mu.Unlock()
	if p.spent > dryRunBudget {
		warnUnchecked(ref, "the plan has too many changes to dry-run each one", diags)
		return false
	}

	// Two changes that are harmless by themselves would otherwise pass without a word.
	p.checked++
	if p.checked == 2 {
		diags.AddWarning("The leader checks each change separately", "The provider sees one resource at a "+
			"time, and Terraform applies them one by one. Not checked: errors and wider access that only result "+
			"from several changes together.")
	}
	return true
}

func warnUnchecked(ref resource.Ref, why string, diags *diag.Diagnostics) {
	diags.AddWarning(uncheckedSummary, fmt.Sprintf("The leader has not checked %s for errors or wider access: "+
		"%s. It still checks each change during the apply.", ref, strings.TrimSuffix(why, ".")))
}

// findings is the result of one dry run.
type findings struct {
	refusal   error
	failure   error    // why there is no result
	warnings  []string // that the change adds
	access    []string // who gains access
	unchecked []string
}

func (p *previewer) dryRun(ctx context.Context, req *iapmeshv1.ApplyRequest) (f findings) {
	defer func(start time.Time) {
		p.mu.Lock()
		defer p.mu.Unlock()
		p.spent += time.Since(start)
	}(time.Now())

	resp, err := p.send(ctx, req)
	switch {
	case isRefusal(err):
		return findings{refusal: err}
	case err != nil:
		return findings{failure: err}
	}
	f.warnings = slices.DeleteFunc(slices.Clone(resp.Warnings), func(text string) bool { return p.known[text] })

	ctx, cancel := context.WithTimeout(ctx, patience)
	defer cancel()
	preview, err := (&access.Mesh{API: p.mesh}).Preview(ctx, resp, 0)
	if err != nil {
		f.unchecked = []string{"Not checked: who gains access: " + err.Error()}
		return f
	}
	f.access, f.unchecked = gains(preview), preview.Notes
	return f
}

// gains describes who gains access or may gain it; nil if nobody does.
func gains(p *access.Preview) []string {
	if len(p.Gains)+len(p.Unclear)+len(p.Unjudged) == 0 {
		return nil
	}

	texts := []string{p.Headline + "."}
	describe := func(title string, effects []access.Effect) {
		for _, e := range effects {
			text := fmt.Sprintf("%s access to %s: %s\n  before: %s\n  after: %s", title, e.Route, e.Who(), e.Before,
				e.After)
			if e.Example != "" {
				text += "\n  for example: " + e.Example
			}
			texts = append(texts, text)
		}
	}
	describe("Who gains", p.Gains)
	describe("Who may gain or lose", p.Unclear)
	return texts
}

// show adds the findings as one warning: of warnings with the same summary, Terraform shows only the first.
// notes are added only if there is something to show.
func (f findings) show(ref resource.Ref, summary string, diags *diag.Diagnostics, notes ...string) {
	texts := slices.Concat(f.warnings, f.access, f.unchecked)
	switch {
	case f.failure != nil:
		warnUnchecked(ref, f.failure.Error(), diags)
	case f.refusal != nil:
		diags.AddWarning("The leader would reject the change to "+ref.String(), f.refusal.Error()+
			"\n\nThe apply will fail unless another change in this plan resolves the problem. "+checkedAlone)
	case len(texts) > 0:
		diags.AddWarning(summary, strings.Join(slices.Concat(texts, notes, []string{checkedAlone}), "\n\n"))
	}
}

// showChange previews a creation, an update or a rename.
func (p *previewer) showChange(ctx context.Context, c change, diags *diag.Diagnostics) {
	ref := c.after.Ref()
	if !p.ready(ctx, ref, diags) {
		return
	}

	req, followers := c.request(p.now, new(ledger), "")
	if c.takesName() && p.now.has(ref) {
		p.showExisting(ctx, c, diags)
		if c.creates() && p.now.hasIdentical(c.after) {
			return
		}
	}
	if len(followers) > 0 {
		var names []string
		for _, f := range followers {
			names = append(names, f.after.Ref().String())
		}
		diags.AddWarning("The rename of "+c.before.Ref().String()+" also updates other resources",
			fmt.Sprintf("The same atomic change updates these resources to refer to %q: %s. Your configuration "+
				"must use the new name there, too.", ref.Name, strings.Join(names, ", ")))
	}

	var notes []string
	req, with := p.withDependencies(plannedChange{c, req.Delete, followers})
	if len(with) > 0 {
		notes = []string{"Checked together with the planned changes to " + strings.Join(with, ", ") + "."}
	}
	p.dryRun(ctx, req).show(ref, "The leader's dry run of "+ref.String(), diags, notes...)
}

// showExisting warns of a new resource whose name is in use. It may be tainted, or have a new address.
func (p *previewer) showExisting(ctx context.Context, c change, diags *diag.Diagnostics) {
	ref := c.after.Ref()
	texts := []string{"It differs from the plan, so the apply fails unless this plan also deletes or renames " +
		"it. To manage the existing resource, import it. " + useMoved}
	if p.now.hasIdentical(c.after) {
		texts = []string{"It is identical, so Terraform adopts it. " + useMoved}
		if !p.tracksOwners {
			warnOfOldLeader(diags)
		}
	}

	f := p.dryRun(ctx, &iapmeshv1.ApplyRequest{Delete: []string{ref.String()}})
	if wider := slices.Concat(f.warnings, f.access); len(wider) > 0 {
		texts = append(append(texts, "If Terraform deletes it first, as it does for a tainted resource without "+
			"create_before_destroy, access may be wider until it is back:"), wider...)
	}
	diags.AddWarning("The mesh already has "+ref.String(), strings.Join(texts, "\n\n"))
}

// withDependencies remembers a planned change, and returns it together with the planned changes of the
// resources that it needs. Terraform has planned those first, if the configuration has references to them.
func (p *previewer) withDependencies(own plannedChange) (_ *iapmeshv1.ApplyRequest, with []string) {
	p.mu.Lock()
	defer p.mu.Unlock()

	others := maps.Clone(p.planned)
	delete(others, own.after.Ref())
	put(&p.planned, own.after.Ref(), own)

	all := []plannedChange{own}
	for i := 0; i < len(all); i++ {
		for ref, other := range others {
			if needs(all[i].after, ref) {
				all, with = append(all, other), append(with, ref.String())
				delete(others, ref)
			}
		}
	}
	slices.Sort(with)
	return merge(all), with
}

// needs reports whether a document may be valid only together with another resource.
func needs(doc resource.Document, other resource.Ref) bool {
	hasServiceGroups := bytes.Contains(doc.JSON, []byte(`"`+identity.ServiceProvider+"/"))
	return other.Kind == "Settings" || other.Kind == "Service" && hasServiceGroups || refersTo(doc, other)
}

// merge joins several changes into one request. A resource's own plan wins over what renames make of it.
func merge(changes []plannedChange) *iapmeshv1.ApplyRequest {
	req, seen := new(iapmeshv1.ApplyRequest), map[string]bool{}
	for _, c := range changes {
		req.Resources = append(req.Resources, messageOf(c.after))
		seen[c.after.Ref().String()] = true
	}

	for _, c := range changes {
		for _, ref := range c.deletes {
			if !seen[ref] {
				req.Delete, seen[ref] = append(req.Delete, ref), true
			}
		}
	}

	for _, c := range changes {
		for _, f := range c.followers {
			if ref := f.after.Ref().String(); !seen[ref] {
				req.Resources, seen[ref] = append(req.Resources, messageOf(follow(f.after, changes))), true
			}
		}
	}
	return req
}

// follow returns a document as it will be after the renames among changes.
func follow(doc resource.Document, changes []plannedChange) resource.Document {
	for _, c := range changes {
		if len(c.followers) == 0 || !refersTo(doc, c.before.Ref()) {
			continue
		}
		if next, err := withRenamed(doc, c.before.Ref(), c.after.Ref().Name); err == nil { // else the leader tells
			doc = next
		}
	}
	return doc
}

// afterPlannedRenames returns a resource of the state as it will be when its own change begins.
func (p *previewer) afterPlannedRenames(doc resource.Document) resource.Document {
	p.mu.Lock()
	defer p.mu.Unlock()
	return follow(doc, slices.Collect(maps.Values(p.planned)))
}

// showDeletion previews the deletion of a resource that the state has with this owner.
func (p *previewer) showDeletion(
	ctx context.Context, ref resource.Ref, owner string, diags *diag.Diagnostics,
) {
	if !p.ready(ctx, ref, diags) || !p.now.belongsTo(ref, owner) {
		return
	}

	p.note(&p.deleted, ref, diags)
	f := p.dryRun(ctx, &iapmeshv1.ApplyRequest{Delete: []string{ref.String()}})
	f.show(ref, "Access may be wider without "+ref.String(), diags, useMoved)
}

// note adds a resource to p.kept or p.deleted, and warns if it is in both. That happens if the plan imports a
// resource at a new address: an import writes nothing to the mesh, so it cannot take over the ownership.
func (p *previewer) note(set *map[resource.Ref]bool, ref resource.Ref, diags *diag.Diagnostics) {
	p.mu.Lock()
	defer p.mu.Unlock()

	put(set, ref, true)
	if p.kept[ref] && p.deleted[ref] {
		diags.AddWarning("This plan deletes "+ref.String()+", although another address keeps it",
			"The resource will be missing until the next apply. "+useMoved+" Otherwise, give the old address a "+
				"removed block with destroy = false.")
	}
}

// mustReplace reports whether a rename cannot be one change, because the old name stays in use. Terraform
// then replaces the resource, which works with create_before_destroy. Without it, the leader refuses the
// deletion, and nothing changes.
func (p *previewer) mustReplace(ctx context.Context, c change, diags *diag.Diagnostics) bool {
	if p.load(ctx) != nil {
		return false
	}
	old := c.before.Ref()
	_, obstacle := c.followers(p.now)
	if obstacle == "" {
		return false
	}

	// A route is never replaced: its old and new version cannot both exist, so it would be deleted first.
	replace := false
	if old.Kind != "Route" {
		_, err := p.send(ctx, &iapmeshv1.ApplyRequest{Delete: []string{old.String()}})
		replace = fault.Is(err, fault.Invalid)
	}

	text := obstacle + ". The provider updates references only in resources that Terraform has written, and " +
		"only if nothing but the name changes."
	if replace {
		text += " Terraform replaces the resource instead, which fails without create_before_destroy."
	}
	diags.AddWarning("The rename of "+old.String()+" does not update the references to it", text)
	return replace
}
