package control

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/iapmesh/iapmesh/audit/action"
	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/diag/finding"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/feature"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control/review/changelog"
	"github.com/iapmesh/iapmesh/node/control/review/coverage"
	"github.com/iapmesh/iapmesh/node/control/review/crossroute"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/resource/notice"
	"github.com/iapmesh/iapmesh/node/resource/zonecheck"
	"github.com/iapmesh/iapmesh/node/state"
	"github.com/iapmesh/iapmesh/node/state/storedcert"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// MaxResources is the maximum number of resources in a manifest.
const MaxResources = resource.MaxResources

// Applied describes what Apply changed or, in a dry run, would change.
type Applied struct {
	Changes  []*iapmeshv1.ResourceChange
	Revision store.Revision
	Digest   [32]byte
	Warnings []string // from checking the configuration and the identity providers

	findings  finding.List // the structured form of Warnings
	widenings finding.List // findings about access that this change widens
	adopted   []string     // kind/name of the unchanged resources that get a new owner
	reapplied bool         // whether the history must record that this writer applied unchanged resources
}

// Apply atomically creates, updates and deletes resources in the configuration. It compiles the resulting
// configuration, writes the blobs, and then replaces the manifest in one guarded commit. A dry run only
// reports what would change.
func (c *Controller) Apply(ctx context.Context, by string, req *iapmeshv1.ApplyRequest) (*Applied, error) {
	if err := resource.CheckCount(len(req.Resources)); err != nil {
		return nil, err
	}

	docs := make(map[resource.Ref]resource.Document, len(req.Resources))
	var errs []error
	for _, r := range req.Resources {
		ref := resource.Ref{Kind: r.Kind, Name: r.Name}
		doc, err := resource.FromRequest(ref, r.Spec, r.Source)
		if err != nil {
			errs = append(errs, fault.About(err, diag.Resource(ref.Kind).Ref(ref.Name)))
			continue
		}
		if _, duplicate := docs[ref]; duplicate {
			errs = append(errs, fault.New(fault.Invalid, "duplicate %s", ref))
		}
		docs[ref] = doc
	}

	var remove []resource.Ref
	for _, text := range slices.Compact(slices.Sorted(slices.Values(req.Delete))) {
		kind, name, _ := strings.Cut(text, "/")
		ref := resource.Ref{Kind: kind, Name: name}
		if _, both := docs[ref]; both {
			errs = append(errs,
				fault.New(fault.Invalid, "%s cannot be both applied and deleted", ref))
		}
		remove = append(remove, ref)
	}
	if len(remove) > MaxResources {
		errs = append(errs,
			fault.New(fault.Invalid, "delete: %d resources, expected at most %d", len(remove), MaxResources))
	}

	if err := errors.Join(errs...); err != nil {
		return nil, fault.Wrap(fault.Invalid, err)
	}
	return c.change(ctx, by, docs, remove, req)
}

// Delete removes a resource from the configuration.
func (c *Controller) Delete(ctx context.Context, by string, ref resource.Ref) (*Applied, error) {
	return c.change(ctx, by, nil, []resource.Ref{ref}, &iapmeshv1.ApplyRequest{})
}

func (c *Controller) change(
	ctx context.Context, by string, set map[resource.Ref]resource.Document, remove []resource.Ref,
	req *iapmeshv1.ApplyRequest,
) (*Applied, error) {
	if len(req.Reason) > keyring.MaxReason {
		return nil, fault.New(fault.Invalid, "reason: %d bytes, expected at most %d", len(req.Reason),
			keyring.MaxReason)
	}
	if err := cmp.Or(checkIDs("exports", req.Exports), checkIDs("owners", req.Owners)); err != nil {
		return nil, err
	}

	// Serialize calls from editors and viewers to limit the CPU and memory that their reviews can use.
	if belowOwner(ctx) {
		if err := c.nonOwnerChange.lock(ctx); err != nil {
			return nil, err
		}
		defer c.nonOwnerChange.unlock()
	}

	known, unread := c.usersFor(ctx, set, remove...)
	r := request{set: set, remove: remove, base: req.Base, exports: req.Exports, owners: req.Owners,
		known: known, files: req.FromFiles}
	r.proposal = changelog.Proposal{By: by, Request: req}
	r.hiddenGroups = c.hiddenGroups(ctx, r)

	run := &applyRun{controller: c, request: r, sent: set}
	perform := run.apply
	if req.DryRun {
		perform = run.review
	}
	if err := perform(ctx); err != nil {
		return nil, err
	}

	applied, checked := &run.applied, run.checked
	for _, ch := range applied.Changes {
		after := headerVisibility(ctx).HideChanged(ch.After, ch.Before)
		ch.Before, ch.After = c.redactSpec(ctx, ch.Before), c.redactSpec(ctx, after)
	}
	// Contact providers only for owners. Otherwise, a non-owner could use a dry run to make the leader connect
	// to any address.
	answers, skipped := c.checkDocuments(ctx, checked.config, set, func(resource.Ref) bool {
		return !belowOwner(ctx)
	})
	applied.findings = slices.Concat(run.rollback, checked.findings, unread, answers, skipped)
	run.editor.adjustFindings(ctx, applied, checked.config)
	applied.Warnings = finding.Texts(applied.findings)
	return applied, nil
}

// request describes the change requested by Apply or Delete.
type request struct {
	set    map[resource.Ref]resource.Document
	remove []resource.Ref
	base   map[string][]byte
	known  []identity.Identity // known users, used to detect misspelled names
	files  bool                // whether set is the complete contents of the caller's files
	again  bool                // see resource.Change.Again

	hiddenGroups []string // see resource.Change

	exports, owners map[string]string  // see ApplyRequest
	proposal        changelog.Proposal // Changes is not set
	editor          *editor            // nil unless the change is restricted to zones

	old map[resource.Ref]resource.Document // all currently stored resources
}

// maxID is the maximum length of an export or owner ID that a client can store with a resource.
const maxID = 32

// checkIDs enforces the size limits on an ApplyRequest field that maps resources to IDs.
func checkIDs(field string, ids map[string]string) error {
	if len(ids) > 2*MaxResources { // resources to apply plus resources to delete
		return fault.New(fault.Invalid, "%s: %d entries, expected at most %d", field, len(ids), 2*MaxResources)
	}
	for ref, id := range ids {
		if len(id) > maxID {
			return fault.New(fault.Invalid, "%s: the ID for %.80q has %d bytes, "+
				"expected at most %d", field, ref, len(id),
				maxID)
		}
	}
	return nil
}

// checkedChange is the reviewed result of applying a request to a manifest. It can be reused as long as
// isValidFor reports true.
type checkedChange struct {
	from      *iapmeshv1.Manifest
	before    [32]byte // before is the digest of the view's configuration, which may be older than the manifest.
	regions   []string
	docs      []resource.Document     // all resources after the change, sorted
	config    *resource.Configuration // compiled from docs
	changes   []*iapmeshv1.ResourceChange
	features  []string
	findings  finding.List
	widenings finding.List
	action    action.Action
	owners    owners   // the owners of docs
	adopted   []string // see Applied.adopted

	reapplied     []*iapmeshv1.Resource // see changelog.Comparison
	interruptions finding.List          // sessions interrupted on other routes; see namedGroupFindings

	deliberate map[*iapmeshv1.Finding]bool // see changelog.Comparison
	confirmed  []string                    // the values of ApplyRequest.confirm that the change needs
}

func (c *Controller) check(t *txn.Tx, from *iapmeshv1.Manifest, r request) (*checkedChange, error) {
	owned := ownersOf(from)
	r.remove = owned.removable(r.remove, r.owners)

	old, err := c.documents(t.Ctx, from, func(ref resource.Ref) bool {
		_, replaced := r.set[ref]
		return replaced || slices.Contains(r.remove, ref)
	})
	if err != nil {
		return nil, err
	}
	if err := c.checkBases(t, from, r); err != nil {
		return nil, err
	}
	r.old = old
	out, err := c.review(t.Ctx, t.View, t.Now, r)
	if err != nil {
		return nil, err
	}

	if r.editor != nil {
		// Never treat an editor's change as a removal, which could use the audit log's reserve that revocations
		// depend on.
		out.action = action.Apply
	}

	r.proposal.ReadOnly = belowOwner(t.Ctx) && !r.editor.mayApply()
	if err := out.compareWithHistory(t.Ctx, c.Store, r); err != nil {
		return nil, err
	}
	out.findings = append(out.findings, impactFindings(t, out.config, r.known)...)

	// Findings about the groups in other routes' assertions are only warnings, even for editors. Otherwise, a
	// single route with assertion.groups: all could prevent every team from adding or removing a group in its
	// rules.
	interruptions, assertedGroups := c.namedGroupFindings(t, r, out.config)
	change := crossroute.Change{Before: t.View.Config, After: out.config, Nodes: t.View.Keyring.TrustedNodes()}
	out.interruptions = interruptions
	out.findings = slices.Concat(out.findings, interruptions, change.Findings(), assertedGroups)

	out.findings = append(out.findings, zonecheck.Findings(t.View.Config, out.config, change.Nodes)...)

	certificates := coverage.Change{Before: t.View.Config, After: out.config, Files: c.Reports.CertificateFiles,
		Stored: coverage.Stored{Keyring: t.View.Keyring, Secrets: c.Secrets.Member}}
	out.findings = append(out.findings, certificates.Findings()...)

	// Doctor does not need these findings, because the proxies report their certificates.
	if s := out.config.Settings; s != nil && r.set[s.Ref()].Spec != nil {
		out.findings = append(out.findings, storedcert.Findings(t.View.Keyring, s, c.Secrets.Member, t.Now)...)
	}

	// Notices are added here rather than in review, because review's warnings make doctor fail.
	out.findings = append(out.findings, delegationNotices(t.View, out.config)...)
	for _, n := range notice.All(t.Ctx, out.config, t.View.Keyring, t.Now) {
		out.findings = append(out.findings,
			finding.New(diag.FindingNotice, n.String(), finding.Object(n.Resource.String())))
	}
	if err := t.Ctx.Err(); err != nil { // the notices may be incomplete
		return nil, fault.New(fault.Unavailable, "review the configuration: %w", err)
	}

	out.checkConfirmations(r.proposal)
	out.from, out.before, out.owners = from, t.View.Config.Digest, owned
	out.adopted = owned.assign(out.changes, r.owners)
	return out, nil
}

// compile performs the part of review that depends only on the resources.
func (c *Controller) compile(
	ctx context.Context, v *state.View, now time.Time, r request,
) (_ *checkedChange, err error) {
	old := r.old
	next := maps.Clone(old)
	for ref, d := range r.set {
		next[ref] = d.Replacing(old[ref])
	}
	for _, ref := range r.remove {
		if _, ok := next[ref]; !ok {
			return nil, fault.About(fault.New(fault.NotFound, "no %s", ref), diag.Resource(ref.Kind).Ref(ref.Name))
		}
		delete(next, ref)
	}
	if err := cmp.Or(resource.CheckCount(len(next)), checkTotalSize(old, next)); err != nil {
		return nil, err
	}

	docs := make([]resource.Document, 0, len(next)) // sorted once here, which makes later sorts cheap
	for _, ref := range slices.SortedFunc(maps.Keys(next), resource.Ref.Compare) {
		docs = append(docs, next[ref])
	}
	out := &checkedChange{regions: v.Keyring.Regions(), docs: docs}
	if out.config, err = v.Config.Recompile(docs, out.regions); err != nil {
		return nil, explainInUse(err, r.remove, docs)
	}

	reviewFindings, err := out.config.ReviewChange(ctx, resource.Change{
		Docs: docs, Known: r.known, Before: v.Config, Now: now, Again: r.again, HiddenGroups: r.hiddenGroups,
		Changed:     func(ref resource.Ref) bool { return old[ref].Hash != next[ref].Hash },
		UsersHidden: !txn.SeesUsers(ctx),
	})
	if err != nil {
		return nil, err
	}

	out.changes, out.findings = changes(old, next, r.set), slices.Concat(out.config.SignInFindings(),
		reviewFindings)
	if r.files {
		out.findings = append(out.findings,
			out.config.MissingPolicies(func(ref resource.Ref) bool { return r.set[ref].Spec != nil })...)
	}

	out.widenings = out.config.Widenings(v.Config)
	out.action = actionOfChanges(out.changes, out.config)
	out.features = c.featuresOf(out.changes)
	return out, nil
}

// maxTotalSize limits the total JSON size of all resources, so that they fit in a single response to the CLI.
const maxTotalSize = 62 << 20

// checkTotalSize returns an error if next exceeds maxTotalSize and is larger than old. An oversized
// configuration can therefore still shrink.
func checkTotalSize(old, next map[resource.Ref]resource.Document) error {
	size := func(docs map[resource.Ref]resource.Document) (n int) {
		for _, d := range docs {
			n += len(d.JSON)
		}
		return n
	}
	if n := size(next); n > maxTotalSize && n > size(old) {
		return fault.New(fault.Exhausted, "the resources would total %d bytes; the limit is %d: use groups "+
			"instead of listing individual users", n, maxTotalSize)
	}
	return nil
}

func (c *checkedChange) isValidFor(m *iapmeshv1.Manifest, v *state.View) bool {
	return c != nil && proto.Equal(c.from, m) && c.before == v.Config.Digest &&
		slices.Equal(c.regions, v.Keyring.Regions())
}

// featuresOf lists the features that the created and updated resources use.
func (c *Controller) featuresOf(changes []*iapmeshv1.ResourceChange) (used []string) {
	for _, ch := range changes {
		if ch.Action == "create" || ch.Action == "update" {
			used = feature.Union(used, c.Features.OfResource(ch.Kind, ch.After))
		}
	}
	return used
}

// usersFor returns the known users against which the names in an apply are checked. If they cannot be read,
// it returns a warning instead of failing, because the apply may be what fixes the problem. It returns no
// users for editors and the jobs of pull requests, because spelling suggestions would reveal them.
func (c *Controller) usersFor(
	ctx context.Context, set map[resource.Ref]resource.Document, remove ...resource.Ref,
) (known []identity.Identity, unchecked finding.List) {
	removesRoles := slices.ContainsFunc(remove, func(ref resource.Ref) bool { return ref.Kind == "Settings" })
	if c.KnownUsers == nil || !txn.SeesUsers(ctx) || len(set) == 0 && !removesRoles {
		return nil, nil
	}
	known, err := c.KnownUsers(ctx)
	if err != nil {
		return nil, finding.List{
			finding.New(diag.FindingNotChecked, "names were not checked against known users: "+err.Error())}
	}
	return known, nil
}

func (a *Applied) changed() bool {
	return a.reapplied || len(a.adopted) > 0 || slices.ContainsFunc(a.Changes,
		func(ch *iapmeshv1.ResourceChange) bool { return ch.Action != "unchanged" })
}

// putBlobs stores each resource under its hash, before the manifest is committed. Blobs are
// content-addressed, so writing one twice has no effect.
func (c *Controller) putBlobs(ctx context.Context, set map[resource.Ref]resource.Document) error {
	var todo []store.Entry
	for _, ref := range slices.SortedFunc(maps.Keys(set), resource.Ref.Compare) {
		d := set[ref]
		todo = append(todo, state.PutBlob(d.Hash, &iapmeshv1.Resource{Kind: ref.Kind, Name: ref.Name, Spec: d.JSON,
			Source: d.Source}))
	}

	for len(todo) > 0 {
		batch := txn.FirstBatch(todo)
		_, err := c.Act(ctx, "store resources", func(t *txn.Tx) error {
			t.Upkeep(action.Step)
			for _, e := range batch {
				have, err := t.Get(e.Key)
				if err != nil {
					return err
				}
				if have == nil {
					t.Put(e)
				}
			}
			return nil
		})
		if err != nil {
			return err
		}

		todo = todo[len(batch):]
	}
	return nil
}

func changes(old, next, set map[resource.Ref]resource.Document) []*iapmeshv1.ResourceChange {
	var out []*iapmeshv1.ResourceChange
	for ref := range set {
		before, existed := old[ref]
		ch := &iapmeshv1.ResourceChange{Kind: ref.Kind, Name: ref.Name, Action: "create", After: next[ref].JSON}
		if existed {
			ch.Action, ch.Before = "update", before.JSON
			if before.Hash == next[ref].Hash {
				ch.Action = "unchanged"
			}
		}
		out = append(out, ch)
	}

	for ref, before := range old {
		if _, kept := next[ref]; !kept {
			out = append(out, &iapmeshv1.ResourceChange{Kind: ref.Kind, Name: ref.Name, Action: "delete",
				Before: before.JSON})
		}
	}

	slices.SortFunc(out, func(a, b *iapmeshv1.ResourceChange) int {
		return strings.Compare(a.Kind+"/"+a.Name, b.Kind+"/"+b.Name)
	})
	return out
}

// summary lists the changes for the audit record.
func (a *Applied) summary() string {
	var parts []string
	for _, ch := range a.Changes {
		if ch.Action != "unchanged" {
			parts = append(parts, ch.Action+" "+ch.Kind+"/"+ch.Name)
		}
	}
	for _, ref := range a.adopted {
		parts = append(parts, "adopt "+ref)
	}
	return strings.Join(parts, ", ")
}

// manifest builds the manifest for the resulting configuration.
func (c *checkedChange) manifest(by string, now time.Time) *iapmeshv1.Manifest {
	m := &iapmeshv1.Manifest{By: by, At: state.Stamp(now)}
	for _, d := range c.docs {
		ref, hash := d.Ref(), d.Hash
		m.Entries = append(m.Entries, &iapmeshv1.ManifestEntry{Kind: ref.Kind, Name: ref.Name, Hash: hash[:],
			ConventionalEndpoints: d.ConventionalEndpoints, Owner: c.owners[ref]})
	}
	return m
}
