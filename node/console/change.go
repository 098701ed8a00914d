package console

import (
	"bytes"
	"cmp"
	"context"
	"encoding/base64"
	"encoding/hex"
	"errors"
	"io"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/access"
	"github.com/iapmesh/iapmesh/node/internal/configedit"
	"github.com/iapmesh/iapmesh/node/resource"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// A configuration change takes two requests. The first brings a file or a form, and gets a preview. The
// preview's form sends the proposal again, with the hash of each resource that it showed as the one in force.
// Apply refuses if someone else has changed one of those resources in the meantime.

const fileName = "mesh.yaml"

var (
	errFileTooLarge = fault.New(fault.Invalid, "the console accepts files of up to %d KiB: use \"iapmesh "+
		"diff\" and \"iapmesh apply\"", maxFile>>10)
	errNoPreview = errors.New("cannot generate a preview")
)

// previewWithin limits how long one file may keep others waiting.
const previewWithin = 2 * time.Minute

// proposal is a change that has not been applied yet.
type proposal struct {
	file    []byte   // YAML; may be empty if there are deletes
	deletes []string // kind/name
	// bases has the versions that a form was built from, as in ApplyRequest. It is nil for an uploaded file,
	// which gets a new preview after a conflict. A form's YAML would revert the other change, so it does not.
	bases        map[string][]byte
	notes        []string
	reasonPrefix string       // marks an undo in the history
	next, cancel string       // where the preview's buttons lead
	input        []*formField // what was entered in the form, so that the user can return to it
}

func (v *visit) applyChange() (next string, err error) {
	p := proposal{deletes: strings.Fields(v.typed("delete")), reasonPrefix: v.r.PostFormValue("reason_prefix")}
	if len(p.deletes) == 0 || v.typed("again") != "" {
		if p.file, err = v.sentFile(); err != nil {
			return "", err
		}
	}
	if to := v.typed("next"); to != "" { // only the preview of a form has it
		p.next = ownPath(to)
		if p.bases, err = decodeBases(v.typed("bases")); err != nil {
			return "", err
		}
	}

	err = v.whileParsing(func() error {
		next, err = v.propose(p, v.typed("do") == "apply")
		return err
	})
	return next, err
}

// whileParsing runs f as the only request that parses YAML, which takes a lot of memory.
func (v *visit) whileParsing(f func() error) error {
	select {
	case v.uploads <- struct{}{}:
	case <-time.After(askWithin): // long enough for the first request of a double click
		return fault.New(fault.Exhausted, "another change is being checked: try again in a moment")
	}
	defer func() { <-v.uploads }()
	return f()
}

// dryRun builds the request that checks the proposal.
func (p proposal) dryRun() (*iapmeshv1.ApplyRequest, error) {
	req := &iapmeshv1.ApplyRequest{DryRun: true, Base: p.bases, Delete: p.deletes}
	switch {
	case len(p.file) > maxFile:
		return nil, errFileTooLarge
	case len(p.file) == 0 && len(p.deletes) > 0:
		return req, nil
	}

	docs, err := resource.Parse(fileName, p.file)
	if err != nil {
		return nil, err
	}
	for _, d := range docs {
		req.Resources = append(req.Resources, &iapmeshv1.Resource{Kind: d.Ref().Kind, Name: d.Ref().Name,
			Spec: d.JSON, Source: d.Source})
	}
	if p.bases != nil {
		return req, nil
	}

	if req.Base, err = resource.Bases(fileName, p.file, docs); err != nil {
		return nil, err
	}
	req.Exports, err = resource.Exports(fileName, p.file, docs)
	return req, err
}

// propose applies a confirmed proposal and returns the next page. Otherwise it puts a preview in v.tried.
func (v *visit) propose(p proposal, confirmed bool) (string, error) {
	req, err := p.dryRun()
	if err != nil {
		return "", err
	}

	var refused error
	if confirmed {
		var rollout *iapmeshv1.Rollout
		if rollout, refused = v.applyAsShown(req, p.reasonPrefix+v.reason()); refused == nil {
			return after(cmp.Or(p.next, "/access"), rollout), nil
		}

		switch {
		case fault.Is(refused, fault.Unavailable):
			v.tried = v.retryScreen(p)
			return "", refused
		case p.bases != nil && v.may(keyring.Owner) && v.isApplied(req): // such as after a double click
			return p.next, nil
		}
	}

	var shown *screen
	dryRun, err := v.apply(req)
	if err == nil {
		shown, err = v.preview(p, dryRun)
	}
	v.tried = cmp.Or(shown, v.tried)

	switch {
	case refused == nil && fault.Is(err, fault.Unavailable):
		return "", fault.New(fault.Unavailable, "%w, because no leader responded: try again later", errNoPreview)
	case err == nil && len(shown.Data.(*changePage).Diff) == 0:
		return "", nil // the file is in force, perhaps by a first call whose answer was lost
	case confirmed && p.bases != nil && fault.Is(err, fault.Conflict):
		v.tried = configScreen("This preview is out of date", "Review the history, then open the form again.",
			"iapmesh history", &configPage{Links: []cell{{Text: "Review the history", Link: configHistoryPath}}})
		return "", err // it names the author, who may be this user if an answer was lost
	}
	return "", cmp.Or(refused, err)
}

// isApplied reports whether the leader's configuration already is what the request would make it.
func (v *visit) isApplied(req *iapmeshv1.ApplyRequest) bool {
	entries, err := v.leaderManifest()
	if err != nil {
		return false
	}
	hashes := map[string][]byte{}
	for _, e := range entries {
		hashes[e.Kind+"/"+e.Name] = e.Hash
	}

	differs := func(r *iapmeshv1.Resource) bool {
		ref := resource.Ref{Kind: r.Kind, Name: r.Name}
		hash := resource.HashOf(ref, r.Spec)
		return !bytes.Equal(hashes[ref.String()], hash[:])
	}
	exists := func(ref string) bool { return hashes[ref] != nil }
	return !slices.ContainsFunc(req.Resources, differs) && !slices.ContainsFunc(req.Delete, exists)
}

// retryScreen keeps a confirmed change that no leader has acknowledged. Applying it again is safe, because it
// still has the versions that its preview showed.
func (v *visit) retryScreen(p proposal) *screen {
	data := p.page()
	data.Bases, data.Reason = v.typed("bases"), v.reason()

	s := changeScreen()
	s.Heading, s.Lead, s.Data = "Apply this change again", "Try again when the mesh has a leader.", data
	return s
}

func (v *visit) apply(req *iapmeshv1.ApplyRequest) (*iapmeshv1.ApplyResponse, error) {
	return ask(v, iapmeshv1.NewConfigServiceClient, iapmeshv1.ConfigServiceClient.Apply, req)
}

func (v *visit) sentFile() ([]byte, error) {
	if again := v.r.PostFormValue("again"); again != "" {
		file, err := base64.StdEncoding.DecodeString(again)
		return file, fault.Wrap(fault.Invalid, err)
	}
	f, _, err := v.r.FormFile("file")
	if err != nil {
		return nil, fault.New(fault.Invalid, "choose a file first")
	}
	defer f.Close()
	file, err := io.ReadAll(f)
	return file, fault.Wrap(fault.Invalid, err)
}

// encodeBases writes hashes as "Route/old=HEX Route/new=".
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
			return nil, errNoSuchButton
		}
		bases[ref] = hash
	}
	return bases, nil
}

func (v *visit) applyAsShown(dryRun *iapmeshv1.ApplyRequest, reason string) (*iapmeshv1.Rollout, error) {
	bases, err := decodeBases(v.typed("bases"))
	if err != nil {
		return nil, err
	}

	refs := slices.Clone(dryRun.Delete)
	for _, r := range dryRun.Resources {
		refs = append(refs, r.Kind+"/"+r.Name)
	}
	for _, ref := range refs {
		if _, shown := bases[ref]; !shown {
			return nil, errNoSuchButton
		}
	}

	resp, err := v.applyFromExports(&iapmeshv1.ApplyRequest{Resources: dryRun.Resources, Delete: dryRun.Delete,
		Reason: reason, Base: bases}, dryRun.Exports)
	if fault.Is(err, fault.Conflict) {
		return nil, fault.New(fault.Conflict, "someone else has changed the configuration since you saw the "+
			"preview. Check that your file would not undo their change")
	}
	return resp.GetRollout(), err
}

// applyFromExports applies a request and records its exports. It first checks the bases without the exports,
// because even a change from the same export makes the preview wrong.
func (v *visit) applyFromExports(
	req *iapmeshv1.ApplyRequest, exports map[string]string,
) (*iapmeshv1.ApplyResponse, error) {
	if len(exports) > 0 {
		if _, err := v.apply(&iapmeshv1.ApplyRequest{DryRun: true, Base: req.Base}); err != nil {
			return nil, err
		}
	}

	req.Exports = exports
	return v.apply(req)
}

// changePage is a preview, unless it has a Page.
type changePage struct {
	Page *configPage

	YAML, Delete, ReasonPrefix string
	Next, Cancel               string
	Input                      []*formField

	Effects              []effects
	Diff                 []diffLine
	How                  string
	Notes                []string
	Again, Bases, Reason string
	Needs                string
}

type effects struct {
	Title, State string
	Table        *table
}

type diffLine struct{ Kind, Text string } // Kind: title, +, - or empty

func changeScreen() *screen {
	return &screen{Section: "Access", Title: "Change preview", Heading: "Preview a change",
		Command: "iapmesh diff -f mesh.yaml"}
}

// change shows what a file would change if one was sent, and otherwise asks for one.
func (v *visit) change() (*screen, error) { return cmp.Or(v.tried, changeScreen()), nil }

func (v *visit) preview(change proposal, dryRun *iapmeshv1.ApplyResponse) (*screen, error) {
	s := changeScreen()
	ctx, cancel := context.WithTimeout(v.r.Context(), previewWithin)
	defer cancel()
	mesh, done := v.mesh()
	defer done()
	p, err := mesh.Preview(ctx, dryRun, access.RequestsDecided)
	if err != nil {
		return nil, err
	}

	data, err := newChangePage(change, dryRun)
	if err != nil {
		return nil, err
	}
	if len(data.Diff) == 0 {
		return configScreen("This changes nothing", "The configuration in force already matches.", s.Command,
			&configPage{Links: []cell{{Text: "Back", Link: data.Cancel}}}), nil
	}

	data.How, data.Reason = p.How, v.reason()
	data.Notes = slices.Concat(change.notes, p.Notes, resource.FileWarnings(fileName, change.file),
		dryRun.Warnings)
	for _, e := range []effects{{"Who gains access", good, v.effectsTable(p.Gains)},
		{"Who loses access", bad, v.effectsTable(p.Losses)},
		{"Who may gain or lose access", warning, v.effectsTable(p.Unclear)}} {
		if len(e.Table.Rows) > 0 {
			data.Effects = append(data.Effects, e)
		}
	}
	if !v.may(keyring.Owner) {
		data.Needs = v.needs(keyring.Owner, "apply a change")
	}
	for i, text := range data.Notes {
		data.Notes[i] = v.withTimes(printable(text))
	}

	s.Heading, s.Lead, s.Data = "Review this change", sentence(p.Headline)+" Nothing has been changed yet.", data
	return s, nil
}

// page returns the parts of a preview that need no leader.
func (p proposal) page() *changePage {
	data := &changePage{Again: base64.StdEncoding.EncodeToString(p.file), Delete: strings.Join(p.deletes, " "),
		ReasonPrefix: p.reasonPrefix, Input: p.input, Next: p.next, Cancel: cmp.Or(p.cancel, "/access")}
	if p.bases != nil { // whoever uploads a file already has it
		data.YAML = printable(string(p.file))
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

// diffOfChanges hides private keys, which the leader includes in an owner's dry run.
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
				diff = append(diff, diffLine{line[:1], printable(line)})
			default:
				diff = append(diff, diffLine{"", printable(line)})
			}
		}
	}
	return diff, nil
}

func (v *visit) effectsTable(all []access.Effect) *table {
	t := &table{Columns: []string{"Route", "Who", "Before", "After"}}
	for _, e := range all {
		who := cell{Text: capital(e.Who())}
		if len(e.Users) > 0 && e.Users[0].Requests > 0 {
			who.Small = e.Users[0].Name + " last tried it " + on(e.Users[0].Last, v.cfg.Now())
		}
		after := summaryCell(e.After)
		if e.Partly && e.Example != "" {
			after.Small = "For example: " + v.withTimes(e.Example)
		}
		t.add(cell{Text: e.Route}, who, summaryCell(e.Before), after)
	}
	return t
}
