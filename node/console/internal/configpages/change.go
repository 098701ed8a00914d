package configpages

import (
	"bytes"
	"cmp"
	"context"
	"encoding/base64"
	"encoding/hex"
	"io"
	"maps"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/internal/diag/confirm"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/escape"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/access"
	"github.com/iapmesh/iapmesh/node/console/internal/auditview"
	"github.com/iapmesh/iapmesh/node/console/internal/configedit"
	"github.com/iapmesh/iapmesh/node/console/internal/policyview"
	"github.com/iapmesh/iapmesh/node/console/internal/ui"
	"github.com/iapmesh/iapmesh/node/console/internal/web"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/resource/confighistory"
	"github.com/iapmesh/iapmesh/node/signin/directory"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// A configuration change takes two requests. The first submits a file or a form and returns a preview. The
// second resubmits the proposal with the hashes of the resources that the preview was based on, so that Apply
// refuses it if someone else has changed one of them in the meantime.

const fileName = "mesh.yaml"

// previewWithin limits how long a preview can block other changes.
const previewWithin = 2 * time.Minute

// proposal is a change that has not been applied yet.
type proposal struct {
	file    []byte   // YAML; may be empty if deletes is set
	deletes []string // kind/name
	// bases holds the resource versions that a form was built from, as in ApplyRequest. It is nil for an
	// uploaded file. After a conflict, only an uploaded file gets a new preview, because a form's YAML would
	// revert the other change.
	bases        map[string][]byte
	export       string // the export ID of a form's YAML; see downloadProposal
	notes        []string
	reasonPrefix string       // marks an undo in the history
	next, cancel string       // the target URLs of the preview's buttons
	input        []*formField // what was entered in the form, so that the user can return to it
}

func (h *handlers) applyChange(r *web.Request) (next string, err error) {
	p := proposal{deletes: strings.Fields(formValue(r, "delete")),
		reasonPrefix: r.PostFormValue("reason_prefix")}
	if len(p.deletes) == 0 || formValue(r, "again") != "" {
		if p.file, err = sentFile(r); err != nil {
			return "", err
		}
	}
	if to := formValue(r, "next"); to != "" { // set only by a form's preview
		p.next = web.LocalPath(to)
		p.export = formValue(r, "export")
		if p.bases, err = decodeBases(formValue(r, "bases")); err != nil {
			return "", err
		}
	}

	r.IsPreview = formValue(r, "do") != "apply"
	err = h.whileParsing(r, func() error {
		next, err = propose(r, p, !r.IsPreview)
		return err
	})
	return next, err
}

// whileParsing runs f while holding the semaphore for YAML parsing, which takes a lot of memory.
func (h *handlers) whileParsing(r *web.Request, f func() error) error {
	select {
	case h.uploads <- struct{}{}:
	case <-time.After(web.QueryTimeout): // long enough to outlast the first request of a double click
		return fault.New(fault.Exhausted, "another change is being checked: try again in a moment")
	}
	defer func() { <-h.uploads }()
	return f()
}

// via returns the value of ApplyRequest.Via for the proposal.
func (p proposal) via() string {
	switch {
	case p.reasonPrefix != "":
		return confighistory.ViaUndo
	case p.bases == nil && len(p.file) > 0:
		return confighistory.ViaUpload
	}
	return confighistory.ViaEdit
}

// dryRun builds the dry-run ApplyRequest that checks the proposal.
func (p proposal) dryRun() (*iapmeshv1.ApplyRequest, error) {
	req := &iapmeshv1.ApplyRequest{DryRun: true, Base: p.bases, Delete: p.deletes, Via: p.via()}
	switch {
	case len(p.file) > web.MaxUpload:
		return nil, web.ErrFileTooLarge
	case len(p.file) == 0 && len(p.deletes) > 0:
		return req, nil
	}

	docs, err := resource.Parse(fileName, p.file)
	if err != nil {
		return nil, err
	}
	for _, d := range docs {
		if req.Via == confighistory.ViaEdit {
			d.Source = "console" + strings.TrimPrefix(d.Source, fileName) // the administrator never saw a file
		}
		req.Resources = append(req.Resources, &iapmeshv1.Resource{Kind: d.Ref().Kind, Name: d.Ref().Name,
			Spec: d.JSON, Source: d.Source})
	}
	if p.bases != nil {
		return req, nil
	}

	if req.Base, err = resource.Bases(fileName, p.file, docs); err != nil {
		return nil, err
	}
	if req.Exports, err = resource.Exports(fileName, p.file, docs); err != nil {
		return nil, err
	}
	confighistory.IdentifyExport(req)
	return req, nil
}

// propose applies the proposal if it is confirmed, and returns the URL of the next page. Otherwise it stores
// a preview in r.Result.
func propose(r *web.Request, p proposal, confirmed bool) (string, error) {
	req, err := p.dryRun()
	if err != nil {
		return "", err
	}

	var refused error
	if confirmed {
		var rollout *iapmeshv1.Rollout
		rollout, refused = applyAsShown(r, p, req)
		if refused == nil {
			return web.RolloutURL(cmp.Or(p.next, "/access"), rollout), nil
		}

		switch {
		case fault.Is(refused, fault.Unavailable):
			r.Result = retryPage(r, p)
			return "", refused
		// The change is already applied, for example after a double click.
		case p.bases != nil && r.HasRole(keyring.Owner) && isApplied(r, req):
			return p.next, nil
		}
	}

	var shown *web.Page
	dryRun, err := apply(r, req)
	if err == nil {
		shown, err = preview(r, p, dryRun)
	}
	r.Result = cmp.Or(shown, r.Result)

	switch {
	case refused == nil && fault.Is(err, fault.Unavailable):
		return "", fault.New(fault.Unavailable, "%w, because no leader responded: try again later",
			web.ErrNoPreview)
	case err == nil && len(shown.Data.(*changePage).Diff) == 0:
		return "", nil // already applied, perhaps by an earlier call whose response was lost
	case confirmed && p.bases != nil && fault.Is(err, fault.Conflict):
		r.Result = unappliedPage("This preview is out of date", p.file, editorLinks(r, req)...)
		// The error names the author of the conflicting change, who may be this user if an earlier response was
		// lost.
		return "", fault.New(fault.Conflict, "%s", r.HumanizeTimes(err.Error()))
	case confirmed && p.bases != nil && err != nil: // for example, a resource that it refers to was deleted
		r.Result = unappliedPage("This change was not applied", p.file, editorLinks(r, req)...)
	case err == nil && confirm.IsMissing(refused):
		return "", fault.New(fault.Invalid, "nothing was changed: to apply this change, select every "+
			"confirmation above the button")
	}
	return "", cmp.Or(refused, err)
}

// unappliedPage returns the YAML of a refused change to its author, who has no other copy. It cannot be
// resubmitted as it is, because it could revert someone else's change.
func unappliedPage(heading string, file []byte, links ...ui.Cell) *web.Page {
	p := &configPage{Links: append([]ui.Cell{{Text: "Review the history", Link: ui.HistoryPath}}, links...)}
	lead := "Review the history, then open the form again."
	if len(file) > 0 {
		lead = "Copy what you need from your YAML below. " + lead
		p.Commands = []ui.Cell{{Label: "Your YAML", Text: escape.Lines(string(resource.HidePrivateKeys(file)))}}
	}
	return newPage(heading, lead, "iapmesh history", p)
}

// editorLinks links to the editors of those resources in a request that exist.
func editorLinks(r *web.Request, req *iapmeshv1.ApplyRequest) (links []ui.Cell) {
	for _, res := range req.Resources {
		if ref := (resource.Ref{Kind: res.Kind, Name: res.Name}); r.View.Config.Document(ref).Spec != nil {
			links = append(links, ui.Cell{Text: "Edit the current " + ref.String(), Link: ui.ResourceURL(ref)})
		}
	}
	return links
}

// isApplied reports whether the leader's configuration already matches the request.
func isApplied(r *web.Request, req *iapmeshv1.ApplyRequest) bool {
	resp, err := leaderManifest(r, false)
	if err != nil {
		return false
	}
	hashes := map[string][]byte{}
	for _, e := range resp.GetManifest().GetEntries() {
		hashes[e.Kind+"/"+e.Name] = e.Hash
	}

	differs := func(res *iapmeshv1.Resource) bool {
		ref := resource.Ref{Kind: res.Kind, Name: res.Name}
		hash := resource.HashOf(ref, res.Spec)
		return !bytes.Equal(hashes[ref.String()], hash[:])
	}
	exists := func(ref string) bool { return hashes[ref] != nil }
	return !slices.ContainsFunc(req.Resources, differs) && !slices.ContainsFunc(req.Delete, exists)
}

// retryPage returns a page for resubmitting a confirmed change that no leader has acknowledged. Applying the
// change again is safe, because it still carries the versions that its preview showed.
func retryPage(r *web.Request, p proposal) *web.Page {
	data := p.page()
	data.Bases, data.Reason = formValue(r, "bases"), r.Reason()
	data.Confirmed = r.PostForm["confirm"]

	s := uploadPage()
	s.Heading, s.Lead, s.Data = "Apply this change again", "Try again when the mesh has a leader.", data
	return s
}

func apply(r *web.Request, req *iapmeshv1.ApplyRequest) (*iapmeshv1.ApplyResponse, error) {
	return web.Call(r, iapmeshv1.NewConfigServiceClient, iapmeshv1.ConfigServiceClient.Apply, req)
}

func sentFile(r *web.Request) ([]byte, error) {
	if encoded := r.PostFormValue("again"); encoded != "" {
		file, err := base64.StdEncoding.DecodeString(encoded)
		return file, fault.Wrap(fault.Invalid, err)
	}
	f, _, err := r.FormFile("file")
	if err != nil {
		return nil, fault.New(fault.Invalid, "choose a file first")
	}
	defer f.Close()
	file, err := io.ReadAll(f)
	return file, fault.Wrap(fault.Invalid, err)
}

// encodeBases encodes resource hashes in the form "Route/old=HEX Route/new=".
func encodeBases(bases map[string][]byte) string {
	var fields []string
	for _, ref := range slices.Sorted(maps.Keys(bases)) {
		fields = append(fields, ref+"="+hex.EncodeToString(bases[ref]))
	}
	return strings.Join(fields, " ")
}

func decodeBases(encoded string) (map[string][]byte, error) {
	bases := map[string][]byte{}
	for field := range strings.FieldsSeq(encoded) {
		ref, text, _ := strings.Cut(field, "=")
		hash, err := hex.DecodeString(text)
		if err != nil {
			return nil, web.ErrUnknownAction
		}
		bases[ref] = hash
	}
	return bases, nil
}

func applyAsShown(r *web.Request, p proposal, dryRun *iapmeshv1.ApplyRequest) (*iapmeshv1.Rollout, error) {
	bases, err := decodeBases(formValue(r, "bases"))
	if err != nil {
		return nil, err
	}

	refs := slices.Clone(dryRun.Delete)
	for _, res := range dryRun.Resources {
		refs = append(refs, res.Kind+"/"+res.Name)
	}
	for _, ref := range refs {
		if _, shown := bases[ref]; !shown {
			return nil, web.ErrUnknownAction
		}
	}

	req := &iapmeshv1.ApplyRequest{Resources: dryRun.Resources, Delete: dryRun.Delete, Base: bases,
		Reason: p.reasonPrefix + r.Reason(), Via: dryRun.Via, Confirm: r.PostForm["confirm"]}
	if dryRun.Via == confighistory.ViaEdit && p.export != "" {
		req.Exports = map[string]string{}
		for _, res := range dryRun.Resources {
			req.Exports[res.Kind+"/"+res.Name] = p.export
		}
	}

	resp, err := applyFromExports(r, req, dryRun)
	if fault.Is(err, fault.Conflict) {
		return nil, fault.New(fault.Conflict, "someone else has changed the configuration since you saw the "+
			"preview. Check that your file would not undo their change")
	}
	return resp.GetRollout(), err
}

// applyFromExports applies a request, along with the IDs of the exports that its resources came from. The
// leader accepts a stale base if all changes since then came from the same export, but even those changes
// invalidate the preview. applyFromExports therefore first checks the bases in a dry run without the export
// IDs.
func applyFromExports(r *web.Request, req, file *iapmeshv1.ApplyRequest) (*iapmeshv1.ApplyResponse, error) {
	if len(file.Exports) == 0 {
		return apply(r, req)
	}
	if _, err := apply(r, &iapmeshv1.ApplyRequest{DryRun: true, Base: req.Base}); err != nil {
		return nil, err
	}

	// Give no base to an export whose "# base:" line was removed. The leader would conclude that the export
	// includes every change so far.
	req.Exports = file.Exports
	for ref := range file.Exports {
		if file.Base[ref] == nil {
			delete(req.Base, ref)
		}
	}
	return apply(r, req)
}

// changePage is the template data of a change preview. If Page is set, that page is shown instead.
type changePage struct {
	Page *configPage

	YAML, Delete, ReasonPrefix string
	Next, Cancel, Export       string
	Input                      []*formField

	Refusals      []ui.Cell      // why the leader refuses the change unless it is confirmed
	Confirmations []confirmation // the checkboxes that confirm it
	Confirmed     []string       // the confirmations of an earlier attempt

	SideEffects          []ui.Cell
	Effects              []effects
	Diff                 []diffLine
	How                  string
	Notes                []string
	Again, Bases, Reason string
	Needs                string
}

type effects struct {
	Title, State string
	Table        *ui.Table
}

type diffLine struct{ Kind, Text string } // Kind is "title", "+", "-" or empty

func uploadPage() *web.Page {
	return &web.Page{Section: "Applications", Title: "Change preview", Heading: "Preview a change",
		Command: "iapmesh diff -f mesh.yaml"}
}

// showChange shows the preview of an uploaded file, or the upload form if no file was sent.
func showChange(r *web.Request) (*web.Page, error) { return cmp.Or(r.Result, uploadPage()), nil }

func preview(r *web.Request, change proposal, dryRun *iapmeshv1.ApplyResponse) (*web.Page, error) {
	s := uploadPage()
	ctx, cancel := context.WithTimeout(r.Context(), previewWithin)
	defer cancel()
	mesh, done := auditview.Mesh(r)
	defer done()
	mesh.API = withLocalUsers(r, mesh.API)
	p, err := mesh.Preview(ctx, dryRun, access.RequestsDecided)
	if err != nil {
		return nil, err
	}

	data, err := newChangePage(change, dryRun)
	if err != nil {
		return nil, err
	}
	if len(data.Diff) == 0 {
		return newPage("This changes nothing", "The configuration in force already matches.", s.Command,
			&configPage{Links: []ui.Cell{{Text: "Back", Link: data.Cancel}}}), nil
	}

	// A form shows these notes before the preview. An upload has no form, so add them here.
	if change.bases == nil {
		change.notes = loadManagers(r).changeNotes(dryRun.Changes)
	}

	sideEffects, warnings := splitWarnings(r, dryRun)
	data.Refusals, data.Confirmations = refusalsOf(r, dryRun)
	data.How, data.Reason, data.SideEffects = p.How, r.Reason(), sideEffects
	data.Notes = slices.Concat(change.notes, p.Notes, resource.FileWarnings(fileName, change.file), warnings)
	for _, e := range []effects{{"Who gains access", ui.OK, effectsTable(r, p.Gains)},
		{"Who loses access", ui.Bad, effectsTable(r, p.Losses)},
		{"Who may gain or lose access", ui.Warn, effectsTable(r, p.Unclear)}} {
		if len(e.Table.Rows) > 0 {
			data.Effects = append(data.Effects, e)
		}
	}
	data.Needs = r.RoleHint(keyring.Owner, "apply a change")
	for i, text := range data.Notes {
		data.Notes[i] = r.HumanizeTimes(escape.Lines(text))
	}

	s.Heading, s.Data = "Review this change", data
	s.Lead = ui.Sentence(p.Headline) + " Nothing has been changed yet."
	return s, nil
}

// withLocalUsers lets a preview read this node's directory instead of downloading all users from the leader.
func withLocalUsers(r *web.Request, leader grpc.ClientConnInterface) grpc.ClientConnInterface {
	if r.CutOff() { // the directory may lack recent sign-ins
		return leader
	}

	return directory.LocalConn{ClientConnInterface: leader, View: r.View,
		Directory: func(ctx context.Context) (*directory.Users, error) {
			ctx, cancel := context.WithTimeout(ctx, web.QueryTimeout) // after a restart, it may still be loading
			defer cancel()
			return r.SignIns.Directory(ctx)
		}}
}

// page returns the parts of a preview that can be built without a leader.
func (p proposal) page() *changePage {
	data := &changePage{Again: base64.StdEncoding.EncodeToString(p.file), Delete: strings.Join(p.deletes, " "),
		ReasonPrefix: p.reasonPrefix, Input: p.input, Next: p.next, Cancel: cmp.Or(p.cancel, "/access")}
	if p.bases != nil { // show the YAML only for a form; an uploader already has the file
		data.YAML = escape.Lines(string(p.file))
		data.Export = cmp.Or(p.export, confighistory.NewExportID())
	}
	return data
}

func newChangePage(p proposal, dryRun *iapmeshv1.ApplyResponse) (_ *changePage, err error) {
	data, bases := p.page(), map[string][]byte{}
	for _, ch := range dryRun.Changes {
		ref := resource.Ref{Kind: ch.Kind, Name: ch.Name}
		bases[ref.String()] = nil
		if len(ch.Before) > 0 {
			hash := resource.HashOf(ref, ch.Before)
			bases[ref.String()] = hash[:]
		}
	}
	maps.Copy(bases, p.bases)
	data.Bases = encodeBases(bases)

	data.Diff, err = diffOfChanges(dryRun.Changes)
	return data, err
}

// diffOfChanges returns the diff of changes. It hides private keys, which the leader includes in an owner's
// dry run.
func diffOfChanges(changes []*iapmeshv1.ResourceChange) (diff []diffLine, err error) {
	for _, ch := range changes {
		if ch.Action == "unchanged" {
			continue
		}
		lines, err := resource.Diff(configedit.Readable(ch.Kind, ch.Before), configedit.Readable(ch.Kind, ch.After))
		if err != nil {
			return nil, err
		}

		diff = append(diff, diffLine{"title", ch.Kind + "/" + ch.Name + " (" + ch.Action + ")"})
		for i, line := range lines {
			switch line[0] {
			case '@':
				if i > 0 {
					diff = append(diff, diffLine{"", " …"})
				}
			case '+', '-':
				diff = append(diff, diffLine{line[:1], escape.Lines(line)})
			default:
				diff = append(diff, diffLine{"", escape.Lines(line)})
			}
		}
	}
	return diff, nil
}

func effectsTable(r *web.Request, all []access.Effect) *ui.Table {
	t := &ui.Table{Columns: []string{"Route", "Who", "Before", "After"}}
	for _, e := range all {
		who := ui.Cell{Text: ui.Capitalize(e.Who())}
		if len(e.Users) > 0 && e.Users[0].Requests > 0 {
			who.Small = e.Users[0].Name + " last tried it " + ui.OnTime(e.Users[0].Last, r.Now())
		}
		after := policyview.SummaryCell(e.AfterLines)
		if e.Partly && e.Example != "" {
			after.Small = "For example: " + r.HumanizeTimes(e.Example)
		}
		t.Add(ui.Cell{Text: e.Route}, who, policyview.SummaryCell(e.BeforeLines), after)
	}
	return t
}
