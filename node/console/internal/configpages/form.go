package configpages

import (
	"cmp"
	"crypto/sha256"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/text/escape"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/internal/text/shell"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/console/internal/configedit"
	"github.com/iapmesh/iapmesh/node/console/internal/ui"
	"github.com/iapmesh/iapmesh/node/console/internal/web"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/resource/headersecret"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// Forms never change the configuration. Each builds a proposal and shows its preview (change.go), so their
// pages share the preview's template.

// configPage is a page about resources or their history. Every part is optional.
type configPage struct {
	Links    []ui.Cell
	Notes    []string
	Facts    []ui.Cell
	Table    *ui.Table
	Diff     []diffLine
	Form     *configForm
	Commands []ui.Cell // each Label describes its command
}

func newPage(heading, lead, command string, p *configPage) *web.Page {
	for i, text := range p.Notes {
		p.Notes[i] = escape.Lines(text)
	}
	return &web.Page{Section: "Applications", Title: heading, Heading: heading, Lead: lead, Command: command,
		Data: &changePage{Page: p}}
}

// configForm is a form that leads to a preview.
type configForm struct {
	Fields         []*formField
	Button, Cancel string
	Version        string // version of the edited resources; see versionOf

	// overwrites is true if the input replaces a whole resource, and so cannot be resubmitted after a conflict.
	overwrites bool
	build      func() (proposal, error)
}

// formField is a text input, a textarea if it has Rows, or a select if it has Options.
type formField struct {
	Name, Label, Hint string
	Value, Error      string
	Optional, Focus   bool
	Rows              int
	Options           []ui.Option
	Suggestions       []string

	// paths is a space-separated list of the resource fields whose errors are shown next to this field. A path
	// that ends in "." or "[" matches every element of a map or a list.
	paths string
}

func (f *formField) covers(path string) bool {
	return slices.ContainsFunc(strings.Fields(f.paths), func(own string) bool {
		return path == own || strings.TrimRight(own, ".[") != own && strings.HasPrefix(path, own)
	})
}

// formRoute serves a page that may have a configForm.
func (h *handlers) formRoute(path string, open func(*web.Request) (*web.Page, error)) web.Route {
	show := func(r *web.Request) (*web.Page, error) {
		if r.Result != nil {
			return r.Result, nil
		}
		return open(r)
	}
	submit := func(r *web.Request) (_ string, err error) {
		r.IsPreview = true
		if r.Result, err = open(r); err != nil {
			if typed := formValue(r, "yaml"); typed != "" { // the resource was deleted while the editor was open
				r.Result = unappliedPage("This change was not applied", []byte(typed))
			}
			return "", err
		}
		return "", h.submitForm(r, r.Result.Data.(*changePage).Page)
	}
	return web.Route{Path: path, Template: "change", Get: show, Post: submit}
}

// formValue returns the trimmed value of a submitted field.
func formValue(r *web.Request, name string) string {
	return strings.TrimSpace(strings.ReplaceAll(r.PostFormValue(name), "\r\n", "\n"))
}

// formList returns the values of a comma-separated field.
func formList(r *web.Request, name string) []string {
	return strings.Fields(strings.ReplaceAll(formValue(r, name), ",", " "))
}

var errInFields = fault.New(fault.Invalid, "correct the marked fields and try again")

// submitForm handles a submitted form by replacing the page with a preview. On error, the form keeps its
// input.
func (h *handlers) submitForm(r *web.Request, p *configPage) error {
	f := p.Form
	if f == nil {
		return fault.New(fault.Conflict, "this change is no longer possible")
	}
	if err := errors.Join(f.keepInput(r.PostFormValue), f.checkVersion(formValue(r, "version"))); err != nil {
		return err
	}

	if formValue(r, "do") == "edit" { // back from the preview
		return nil
	}

	err := h.whileParsing(r, func() error {
		change, err := f.build()
		for _, text := range change.notes {
			p.Notes = append(p.Notes, escape.Lines(text))
		}
		if err != nil {
			return err
		}

		change.cancel = f.Cancel
		if len(f.Fields) > 0 {
			change.input = append(slices.Clone(f.Fields), &formField{Name: "version", Value: f.Version})
		}
		_, err = propose(r, change, false)
		if fault.Is(err, fault.Invalid) && len(f.Fields) > 0 && !f.overwrites {
			return cmp.Or(validate(r, change), err)
		}
		return err
	})
	if fault.Is(err, fault.Invalid) {
		return f.placeErrors(err)
	}
	return err
}

// validate checks a proposal against this node's view. Unlike the leader's error, which is a single message,
// the result identifies the field of each problem.
func validate(r *web.Request, change proposal) error {
	docs, err := resource.Parse(fileName, change.file)
	if err != nil {
		return err
	}

	before := r.View.Config
	changed := func(ref resource.Ref) bool {
		return slices.ContainsFunc(docs, func(d resource.Document) bool { return d.Ref() == ref })
	}
	others := slices.DeleteFunc(before.Documents(), func(d resource.Document) bool { return changed(d.Ref()) })
	after, err := before.Recompile(append(others, docs...), r.View.Keyring.Regions())
	if err != nil {
		return err
	}

	review := resource.Change{Docs: docs, Changed: changed, Before: before, Now: r.Now()}
	if known, err := r.Directory(r.Context()); err == nil { // an unusual name is valid if a user has it
		for _, user := range known.All() {
			review.Known = append(review.Known, identity.Identity{Subject: user.Subject, Email: user.Email,
				Groups: user.SignIn().GetIdentity().GetGroups()})
		}
	}
	_, err = after.ReviewChange(r.Context(), review)
	return err
}

// keepInput copies the submitted values into the fields. It rejects a value that contains a private key, and
// does not echo the key to the browser.
func (f *configForm) keepInput(value func(string) string) (err error) {
	for _, field := range f.Fields {
		text := value(field.Name)
		field.Value = string(resource.HidePrivateKeys([]byte(text)))
		if field.Value != text {
			field.Error, err = "Do not enter a private key: the configuration is not secret.", errInFields
		}
		for i := range field.Options {
			field.Options[i].Chosen = field.Options[i].Value == text
		}
	}
	return err
}

func (f *configForm) checkVersion(opened string) error {
	if opened == f.Version {
		return nil
	}

	advice := "Review their change under History, then submit the form again"
	if f.overwrites {
		f.Version, advice = opened, "Copy your changes, then open the editor again"
	}
	return fault.New(fault.Conflict, "someone else has changed this resource since you opened the form. %s",
		advice)
}

// placeErrors attaches each problem to its field, and returns the remaining problems for the top of the page.
func (f *configForm) placeErrors(err error) error {
	problems := fault.List(err)
	if f.overwrites {
		problems = []error{err} // Keep the error whole, so that it still includes the positions in the YAML.
	}

	var rest []string
	for _, problem := range problems {
		i, text := f.fieldOf(problem)
		if i < 0 {
			rest = append(rest, problem.Error())
			continue
		}
		for line := range strings.SplitSeq(text, "\n") {
			f.Fields[i].Error = strings.TrimSpace(f.Fields[i].Error + "\n" + ui.Sentence(line))
		}
	}

	if i := slices.IndexFunc(f.Fields, func(field *formField) bool { return field.Error != "" }); i >= 0 {
		f.Fields[i].Focus = true
	}
	if len(rest) > 0 {
		return fault.New(fault.Invalid, "%s", strings.Join(rest, "\n"))
	}
	return errInFields
}

// fieldOf returns the index of the form field that a problem belongs to, or -1, and the message to show
// there.
func (f *configForm) fieldOf(problem error) (int, string) {
	if f.overwrites {
		return 0, problem.Error() // the editor has only one field
	}

	path, text := diag.Field.In(problem), diag.WithoutLocation(problem)
	if e, ok := errors.AsType[*configedit.FieldError](problem); ok {
		return slices.IndexFunc(f.Fields, func(field *formField) bool { return field.Name == e.Field }), text
	}
	if p, ok := errors.AsType[*diag.FieldProblem](problem); ok {
		path = p.Path // the more specific path, such as "accounts" within "allow[0]"
		text = p.Error()
	}

	i := slices.IndexFunc(f.Fields, func(field *formField) bool { return field.covers(path) })
	if detail, ok := strings.CutPrefix(text, path); ok && i >= 0 {
		text = f.Fields[i].Label + detail // the form's user has never seen the YAML path
	}
	return i, text
}

// basesOf returns the hashes of resources in this node's view. A missing resource has an empty hash.
func basesOf(r *web.Request, refs ...resource.Ref) map[string][]byte {
	bases := map[string][]byte{}
	for _, ref := range refs {
		bases[ref.String()] = nil
		if d := r.View.Config.Document(ref); d.Spec != nil {
			bases[ref.String()] = d.Hash[:]
		}
	}
	return bases
}

// versionOf returns a digest that changes whenever one of the resources changes.
func versionOf(r *web.Request, refs ...resource.Ref) string {
	return fmt.Sprintf("%x", sha256.Sum256([]byte(encodeBases(basesOf(r, refs...)))))
}

// proposalOf returns a proposal for specs, which can be applied only if their stored versions still match
// this node's view.
func proposalOf(r *web.Request, next string, notes []string, specs ...resource.Spec) (proposal, error) {
	var refs []resource.Ref
	for _, spec := range specs {
		refs = append(refs, spec.Ref())
	}

	file, err := configedit.VisibleYAML(headerVisibility(r), specs...)
	return proposal{file: file, bases: basesOf(r, refs...), next: next, notes: notes}, err
}

// headerVisibility returns which values of request_headers the session may see. Pages that are built from
// this node's view must apply it themselves, because the view has every value.
func headerVisibility(r *web.Request) headersecret.Visibility {
	switch {
	case r.HasRole(keyring.Owner):
		return headersecret.AllValues
	case r.HasRole(keyring.Viewer):
		return headersecret.NoCredentials
	}
	return headersecret.NoValues
}

// leaderManifest fetches the hash and owner of every resource from the leader, and optionally the resources'
// writers.
func leaderManifest(r *web.Request, withWriters bool) (*iapmeshv1.GetResourcesResponse, error) {
	// Every response includes the whole manifest, so request a kind whose resources are small.
	return web.Call(r, iapmeshv1.NewConfigServiceClient, iapmeshv1.ConfigServiceClient.GetResources,
		&iapmeshv1.GetResourcesRequest{Kind: "Zone", WithWriters: withWriters})
}

// editNotes returns the notes to show before an administrator edits these resources.
func editNotes(r *web.Request, refs ...resource.Ref) (notes []string) {
	if !r.HasRole(keyring.Owner) {
		notes = append(notes, r.RoleHint(keyring.Owner, "apply a change")+" You can still preview it.")
	}
	if len(refs) == 0 {
		return notes
	}

	managed := loadManagers(r)
	for _, ref := range refs {
		notes = append(notes, managed.notes(ref)...)
		if resource.HasPrivateKey(r.View.Config.Document(ref).JSON) {
			notes = append(notes, ref.String()+" contains a private key, which the console hides. To change the "+
				"resource, first remove the key's placeholder from its YAML.")
		}
	}
	return notes
}

// secretCommands lists the commands that set the secrets of a resource.
func secretCommands(d resource.Document) (commands []ui.Cell) {
	regions := []string{""}
	if r, ok := d.Spec.(*resource.Route); ok && len(r.Upstreams) > 0 {
		regions = nil // only the proxies that connect to the application need its secrets
		for _, u := range r.Upstreams {
			regions = append(regions, " --region "+shell.Quote(cmp.Or(u.Region, "REGION")))
		}
		regions = slices.Compact(slices.Sorted(slices.Values(regions)))
	}

	for _, name := range configedit.Secrets(d) {
		var lines []string
		for _, region := range regions {
			lines = append(lines, phrase.SetSecret(shell.Quote(name)+region))
		}
		commands = append(commands, ui.Cell{Label: "Set the secret " + name, Text: strings.Join(lines, "\n")})
	}
	return commands
}

// selectOptions returns an option for each value. Unless none is "", it prepends an option that has no value
// and is labeled none.
func selectOptions(none string, values []string) (out []ui.Option) {
	if none != "" {
		out = append(out, ui.Option{Text: none})
	}
	for _, value := range values {
		out = append(out, ui.Option{Value: value, Text: value})
	}
	return out
}
