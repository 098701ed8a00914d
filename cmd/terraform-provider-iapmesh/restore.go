package main

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"

	"github.com/hashicorp/terraform-plugin-framework/diag"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/node/resource"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// Terraform deletes a policy before the routes and zones that the policy names. If such a deletion then
// fails, the route would keep serving without its forbid, so the provider restores the policy.
// See docs/decisions/0111-terraform-owns-and-renames-resources.md.

// restoredOwner is the owner of a restored policy, which is in no Terraform state. It protects the policy
// from pruning, and lets later runs recognize it.
const restoredOwner = "restored-by-terraform"

// deletions tracks the deletions that one run has made or attempted.
type deletions struct {
	mu       sync.Mutex
	before   *stored                    // the configuration before the first deletion of a policy
	policies map[resource.Ref]bool      // deleted, or being deleted
	pending  map[resource.Ref]ownership // the routes and zones whose deletion is in progress or has failed
	failed   map[resource.Ref]bool
}

func canHaveForbids(ref resource.Ref) bool { return ref.Kind == "Route" || ref.Kind == "Zone" }

// beginDeletion records the information needed to restore policies if a deletion fails.
func (m *mesh) beginDeletion(ctx context.Context, ref resource.Ref, as ownership) (err error) {
	d := &m.deletions
	d.mu.Lock()
	defer d.mu.Unlock()

	switch {
	case canHaveForbids(ref):
		put(&d.pending, ref, as)
	case ref.Kind == "Policy":
		if d.before == nil {
			if d.before, err = m.fetch(ctx, resource.Ref{}); err != nil {
				return err
			}
		}
		put(&d.policies, ref, true)
	}
	return nil
}

// endDeletion restores forbid policies if a failed deletion has left a route or zone unprotected. It returns
// advice to append to the error message, and the deletion's error, which is nil if the resource is gone after
// all.
func (m *mesh) endDeletion(
	ctx context.Context, ref resource.Ref, failure error, diags *diag.Diagnostics,
) (advice string, _ error) {
	d := &m.deletions
	if !d.end(ref, failure != nil && !fault.Is(failure, fault.NotFound)) {
		return "", failure
	}

	ctx = context.WithoutCancel(ctx) // finish restoring even if the apply is interrupted
	defer m.run.lock(resource.Ref{})()
	d.mu.Lock()
	defer d.mu.Unlock()

	if ref.Kind == "Policy" {
		m.restoreLatePolicy(ctx, ref, diags)
		return "", failure
	}
	return m.recoverFrom(ctx, ref, failure, diags)
}

// end records the result of a deletion, and reports whether a forbid may have to be restored.
func (d *deletions) end(ref resource.Ref, failed bool) bool {
	d.mu.Lock()
	defer d.mu.Unlock()

	switch {
	case !canHaveForbids(ref):
		return ref.Kind == "Policy" && len(d.failed) > 0
	case failed:
		put(&d.failed, ref, true)
	default:
		delete(d.pending, ref)
	}
	return failed
}

// recoverFrom handles the failed deletion of a route or zone.
func (m *mesh) recoverFrom(
	ctx context.Context, ref resource.Ref, failure error, diags *diag.Diagnostics,
) (advice string, _ error) {
	m.restore(ctx, m.deletions.policies, diags)
	if !fault.Is(failure, fault.Invalid) && len(m.deletions.policies) == 0 {
		return "", failure
	}

	now, err := m.fetch(ctx, resource.Ref{})
	if err != nil {
		return "", failure // restore has already reported any missing policy
	}
	// deleteGroup has already deleted it along with another resource.
	if !now.has(ref) && fault.Is(failure, fault.Invalid) {
		return "", nil
	}

	g := m.groupOf(ctx, ref, now)
	if len(g.policies) == 0 {
		return "", failure
	}
	if len(g.others) == 0 && fault.Is(failure, fault.Invalid) && m.deleteGroup(ctx, g, now, diags) == nil {
		return "", nil
	}
	return "\n\n" + g.advice(), failure
}

// restoreLatePolicy handles a policy that is deleted after the deletion of one of its routes has failed.
func (m *mesh) restoreLatePolicy(ctx context.Context, policy resource.Ref, diags *diag.Diagnostics) {
	protected := m.restore(ctx, map[resource.Ref]bool{policy: true}, diags)
	if len(protected) == 0 {
		return
	}

	text := "It protects " + joinRefs(protected) + ", which this apply could not delete."
	if now, err := m.fetch(ctx, resource.Ref{}); err == nil {
		g := m.groupOf(ctx, protected[0], now)
		if len(g.policies) == 0 { // none of its forbids could still match
			return
		}
		text = g.advice()
	}
	diags.AddWarning(policy.String()+" was restored", text)
}

// restore recreates each deleted policy that protected a route or zone whose deletion has failed. It returns
// the routes and zones that are protected again.
func (m *mesh) restore(
	ctx context.Context, policies map[resource.Ref]bool, diags *diag.Diagnostics,
) (protected []resource.Ref) {
	d := &m.deletions
	if len(policies) == 0 {
		return nil
	}

	now, unreadable := m.fetch(ctx, resource.Ref{})
	before, current := protection{stored: d.before}, protection{stored: d.before}
	if unreadable == nil {
		before.compiled, current = m.compile(ctx, d.before), protection{now, m.compile(ctx, now)}
	} else {
		// On error, config is nil and every forbid is assumed to apply.
		before.config, _ = resource.Compile(d.before.docs, nil)
	}

	for _, ref := range sortedRefs(policies) {
		policy, existed := d.before.document(ref)
		targets := slices.DeleteFunc(sortedRefs(d.failed), func(target resource.Ref) bool {
			return !existed || !current.has(target) || !before.protects(policy, target, current.stored)
		})
		if len(targets) == 0 {
			continue
		}

		r := restoration{policy: policy, targets: targets, before: before, now: current}
		err := unreadable
		if err == nil && !r.isNeeded() {
			continue
		}
		if err == nil {
			err = m.restorePolicy(ctx, r, diags)
		}

		if err != nil {
			diags.AddError("ACCESS MAY BE OPEN: cannot restore "+ref.String(), r.failureText(err))
		} else {
			protected = append(protected, targets...)
		}
	}
	return protected
}

// restorePolicy stores the original policy or, if that is not possible, a rewritten version of its forbids
// that the mesh accepts.
func (m *mesh) restorePolicy(ctx context.Context, r restoration, diags *diag.Diagnostics) error {
	send := func(doc resource.Document) error {
		ref := doc.Ref().String()
		_, err := iapmeshv1.NewConfigServiceClient(m).Apply(ctx, &iapmeshv1.ApplyRequest{
			Resources: []*iapmeshv1.Resource{messageOf(doc)},
			Base:      map[string][]byte{ref: r.now.hashes[ref]},
			Owners:    map[string]string{ref: restoredOwner},
			Reason:    "restored because Terraform could not delete " + r.targets[0].String(),
		})
		return err
	}

	if r.mayBeVerbatim() {
		if err := send(r.policy); !isRefusal(err) {
			return err
		}
	}

	doc, err := r.rewritten()
	if err != nil || doc.Spec == nil || r.now.hasIdentical(doc) {
		return err
	}
	if err := send(doc); err != nil {
		return err
	}

	diags.AddWarning(r.policy.Ref().String()+" was restored in a different form", "The original has a permit, "+
		"names a deleted resource, or has a name or ID that is now in use. "+doc.Ref().String()+" has only its "+
		"forbids on "+joinRefs(r.targets)+", which may refuse more requests than before:\n\n"+cedarSource(doc))
	return nil
}

// group is a set of restored policies, and the routes and zones that must be deleted together with them.
type group struct {
	policies []resource.Ref
	targets  []resource.Ref
	others   []resource.Ref // the routes that the policies also protect
}

// groupOf returns the restored policies that protect a route or zone, together with the other resources that
// they protect and that this run has yet to delete. Deleting the policies with only one of those resources
// would leave the others unprotected.
func (m *mesh) groupOf(ctx context.Context, ref resource.Ref, now *stored) group {
	g, p := group{targets: []resource.Ref{ref}}, protection{now, m.compile(ctx, now)}
	var policies []resource.Document
	for i := 0; i < len(g.targets); i++ {
		for _, policy := range now.restoredPolicies() {
			if slices.Contains(g.policies, policy.Ref()) || !p.protects(policy, g.targets[i], now) {
				continue
			}
			policies, g.policies = append(policies, policy), append(g.policies, policy.Ref())

			for _, other := range sortedRefs(m.deletions.pending) {
				if !slices.Contains(g.targets, other) && now.has(other) && !m.run.hasClaimed(other) &&
					p.protects(policy, other, now) {
					g.targets = append(g.targets, other)
				}
			}
		}
	}

	var inside []resource.Ref
	for _, target := range g.targets {
		inside = append(inside, now.routesIn(target)...)
	}
	for _, doc := range now.docs {
		route := doc.Ref()
		if route.Kind == "Route" && !slices.Contains(inside, route) && slices.ContainsFunc(policies,
			func(policy resource.Document) bool { return p.protects(policy, route, now) }) {
			g.others = append(g.others, route)
		}
	}
	return g
}

// deleteGroup deletes a group in one commit, so that a repeated apply does not fail on restored policies.
func (m *mesh) deleteGroup(ctx context.Context, g group, now *stored, diags *diag.Diagnostics) error {
	req := deletionOf(slices.Concat(g.targets, g.policies)...)
	req.Base, req.Owners = map[string][]byte{}, map[string]string{}
	for _, ref := range req.Delete {
		req.Base[ref], req.Owners[ref] = now.hashes[ref], now.owners[ref]
	}
	for _, ref := range g.targets {
		if as := m.deletions.pending[ref]; !as.Replaced && !now.belongsTo(ref, as.Owner) {
			return fault.New(fault.Conflict, "another Terraform resource has adopted %s", ref)
		}
	}

	resp, err := iapmeshv1.NewConfigServiceClient(m).Apply(ctx, req)
	if err != nil {
		return err
	}

	m.nextChange(true)
	m.warnOfApplied(ctx, g.targets[0], resp, diags)
	diags.AddWarning("Restored policies were deleted with "+g.targets[0].String(),
		"One atomic change deleted "+joinRefs(slices.Concat(g.targets, g.policies))+".")
	return nil
}

// advice returns a message that lists the group's policies and ends with the command to delete the group.
func (g group) advice() string {
	text := "So that " + joinRefs(g.targets) + " would not lose a forbid, Terraform has restored " +
		joinRefs(g.policies) + ". A restored policy is no longer in the Terraform state."
	if len(g.others) > 0 {
		text += " Its forbids also protect " + phrase.Some(deletionOf(g.others...).Delete, 10) +
			", and the following command ends that protection."
	}

	return text + " When nothing else refers to " + joinRefs(g.targets) + ", delete them all:\n\n  " +
		g.command()
}

// command returns a shell command that deletes the group in one change.
func (g group) command() string {
	command := "iapmesh apply"
	for _, ref := range slices.Concat(g.targets, g.policies) {
		command += " --delete " + strings.ToLower(ref.Kind) + "/" + ref.Name
	}
	return command
}

// warnOfRestored reminds the user of restored policies, which no plan would show otherwise.
func (p *previewer) warnOfRestored(ctx context.Context, diags *diag.Diagnostics) {
	if p.load(ctx) != nil {
		return
	}

	var texts []string
	for _, policy := range p.now.restoredPolicies() {
		texts = append(texts, fmt.Sprintf("%s was restored after a failed deletion, and is in no Terraform state. "+
			"If it remains after the apply, import it, or run: iapmesh delete policy %s", policy.Ref(),
			policy.Ref().Name))
	}
	if texts = p.report.unseen(texts); len(texts) > 0 {
		diags.AddWarning("The mesh has restored policies", strings.Join(texts, "\n\n"))
	}
}

func (s *stored) restoredPolicies() []resource.Document {
	return slices.DeleteFunc(slices.Clone(s.docs), func(doc resource.Document) bool {
		return doc.Ref().Kind != "Policy" || !s.isOwnedBy(doc.Ref(), restoredOwner)
	})
}

func sortedRefs[V any](set map[resource.Ref]V) []resource.Ref {
	return slices.SortedFunc(maps.Keys(set), resource.Ref.Compare)
}

func joinRefs(refs []resource.Ref) string { return strings.Join(deletionOf(refs...).Delete, ", ") }
