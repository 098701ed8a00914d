package console

import (
	"cmp"
	"crypto/sha256"
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/internal/confighistory"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/internal/configedit"
	"github.com/iapmesh/iapmesh/node/internal/privatekeys"
	"github.com/iapmesh/iapmesh/node/resource"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// Forms never change the configuration. Each builds a proposal and shows its preview (change.go), so their
// pages share the preview's template.

// configPage is a page about resources or their history. Every part is optional.
type configPage struct {
	Links    []cell
	Notes    []string
	Facts    []cell
	Table    *table
	Diff     []diffLine
	Form     *configForm
	Commands []cell // Label says what the command does
}

func configScreen(heading, lead, command string, p *configPage) *screen {
	for i, text := range p.Notes {
		p.Notes[i] = printable(text)
	}
	return &screen{Section: "Access", Title: heading, Heading: heading, Lead: lead, Command: command,
		Data: &changePage{Page: p}}
}

// configForm is a form that leads to a preview.
type configForm struct {
	Fields         []*formField
	Button, Cancel string
	Version        string // of the resources that the form is about: see versionOf

	// overwrites says that the input replaces a whole resource, and so cannot be resent after a conflict.
	overwrites bool
	build      func() (proposal, error)
}

// formField is a text input, a textarea if it has Rows, or a select if it has Options.
type formField struct {
	Name, Label, Hint string
	Value, Error      string
	Optional, Focus   bool
	Rows              int
	Options           []option
	Suggestions       []string

	// errorPattern is a regular expression for the validation messages that belong beside this field.
	errorPattern string
}

// formAddress serves a page that may have a configForm.
func formAddress(path string, open func(*visit) (*screen, error)) address {
	show := func(v *visit) (*screen, error) {
		if v.tried != nil {
			return v.tried, nil
		}
		return open(v)
	}
	submit := func(v *visit) (_ string, err error) {
		if v.tried, err = open(v); err != nil {
			return "", err
		}
		return "", v.submitForm(v.tried.Data.(*changePage).Page)
	}
	return address{path, "change", show, submit}
}

// typed returns a submitted field.
func (v *visit) typed(name string) string {
	return strings.TrimSpace(strings.ReplaceAll(v.r.PostFormValue(name), "\r\n", "\n"))
}

// typedList returns the values of a comma-separated field.
func (v *visit) typedList(name string) []string {
	return strings.Fields(strings.ReplaceAll(v.typed(name), ",", " "))
}

var errInFields = fault.New(fault.Invalid, "correct the marked fields and try again")

// submitForm replaces the page with the preview. On an error, the page keeps the input.
func (v *visit) submitForm(p *configPage) error {
	f := p.Form
	if f == nil {
		return fault.New(fault.Conflict, "this change is no longer possible")
	}
	if err := errors.Join(f.keepInput(v.r.PostFormValue), f.checkVersion(v.typed("version"))); err != nil {
		return err
	}

	if v.typed("do") == "edit" { // back from the preview
		return nil
	}

	err := v.whileParsing(func() error {
		change, err := f.build()
		for _, text := range change.notes {
			p.Notes = append(p.Notes, printable(text))
		}
		if err != nil {
			return err
		}

		change.cancel = f.Cancel
		if len(f.Fields) > 0 {
			change.input = append(slices.Clone(f.Fields), &formField{Name: "version", Value: f.Version})
		}
		_, err = v.propose(change, false)
		return err
	})
	if fault.Is(err, fault.Invalid) {
		return f.placeErrors(err)
	}
	return err
}

// keepInput copies the submitted values into the fields. It refuses a private key, and does not send it back.
func (f *configForm) keepInput(value func(string) string) (err error) {
	for _, field := range f.Fields {
		text := value(field.Name)
		field.Value = string(privatekeys.Hide([]byte(text)))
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

// placeErrors puts each problem beside its field, and returns what is left for the top of the page.
func (f *configForm) placeErrors(err error) error {
	named := map[string]string{} // fields by message
	all := []error{err}
	if joined, ok := errors.AsType[interface {
		error
		Unwrap() []error
	}](err); ok {
		all = joined.Unwrap()
	}
	for _, one := range all {
		if e, ok := errors.AsType[*configedit.FieldError](one); ok {
			named[e.Error()] = e.Field
		}
	}

	var rest []string
	for line := range strings.SplitSeq(err.Error(), "\n") {
		name, text := named[line], line
		if !f.overwrites {
			text = errorLocation.ReplaceAllString(line, "")
		}
		i := slices.IndexFunc(f.Fields, func(field *formField) bool {
			return field.Name == name ||
				name == "" && field.errorPattern != "" && regexp.MustCompile(field.errorPattern).MatchString(text)
		})
		if i < 0 {
			rest = append(rest, line)
			continue
		}
		f.Fields[i].Error = strings.TrimSpace(f.Fields[i].Error + "\n" + sentence(text))
	}

	if i := slices.IndexFunc(f.Fields, func(field *formField) bool { return field.Error != "" }); i >= 0 {
		f.Fields[i].Focus = true
	}
	if len(rest) > 0 {
		return fault.New(fault.Invalid, "%s", strings.Join(rest, "\n"))
	}
	return errInFields
}

// errorLocation is the part of a validation message that refers to a file which the user has not seen.
var errorLocation = regexp.MustCompile( // never written
	`^(mesh\.yaml[:\d]*: |Route/[^:]*: |upstreams\[0\]\.)+`)

// basesOf returns the hashes of resources in this node's view. A missing resource has an empty hash.
func (v *visit) basesOf(refs ...resource.Ref) map[string][]byte {
	bases := map[string][]byte{}
	for _, ref := range refs {
		bases[ref.String()] = nil
		if d := v.view.Config.Document(ref); d.Spec != nil {
			bases[ref.String()] = d.Hash[:]
		}
	}
	return bases
}

// versionOf changes whenever one of the resources does.
func (v *visit) versionOf(refs ...resource.Ref) string {
	return fmt.Sprintf("%x", sha256.Sum256([]byte(encodeBases(v.basesOf(refs...)))))
}

// proposalOf proposes resources, provided that their stored versions are still the ones in this node's view.
func (v *visit) proposalOf(next string, notes []string, specs ...resource.Spec) (proposal, error) {
	var refs []resource.Ref
	for _, spec := range specs {
		refs = append(refs, spec.Ref())
	}

	file, err := configedit.YAML(specs...)
	return proposal{file: file, bases: v.basesOf(refs...), next: next, notes: notes}, err
}

// leaderManifest returns the hash and the owner of every resource.
func (v *visit) leaderManifest() ([]*iapmeshv1.ManifestEntry, error) {
	// Every response has the whole manifest, so ask for a kind with small resources.
	resp, err := ask(v, iapmeshv1.NewConfigServiceClient, iapmeshv1.ConfigServiceClient.GetResources,
		&iapmeshv1.GetResourcesRequest{Kind: "Zone"})
	return resp.GetManifest().GetEntries(), err
}

// terraformManaged returns a test for resources that Terraform manages. Only the leader knows their owners,
// so without a leader the test misses a resource that was imported and never changed.
func (v *visit) terraformManaged() func(resource.Ref) bool {
	entries, _ := v.leaderManifest()

	owned := map[resource.Ref]bool{}
	for _, e := range entries {
		owned[resource.Ref{Kind: e.Kind, Name: e.Name}] = e.Owner != ""
	}
	return func(ref resource.Ref) bool {
		return owned[ref] || v.view.Config.Document(ref).Source == confighistory.TerraformSource
	}
}

// editNotes says what to know before changing these resources.
func (v *visit) editNotes(refs ...resource.Ref) (notes []string) {
	if !v.may(keyring.Owner) {
		notes = append(notes, v.needs(keyring.Owner, "apply a change")+" You can still preview it.")
	}
	if len(refs) == 0 {
		return notes
	}

	managed := v.terraformManaged()
	for _, ref := range refs {
		if managed(ref) {
			notes = append(notes, ref.String()+" is managed by Terraform. Change it there, or the next terraform "+
				"apply may revert your change.")
		}
		if privatekeys.In(v.view.Config.Document(ref).JSON) {
			notes = append(notes, ref.String()+" contains a private key, which the console hides. To change the "+
				"resource, first remove the key's placeholder from its YAML.")
		}
	}
	return notes
}

// secretCommands lists the commands that set the secrets of a resource.
func secretCommands(d resource.Document) (commands []cell) {
	regions := []string{""}
	if r, ok := d.Spec.(*resource.Route); ok && len(r.Upstreams) > 0 {
		regions = nil // only the proxies that connect to the application need its secrets
		for _, u := range r.Upstreams {
			regions = append(regions, " --region "+cmp.Or(u.Region, "REGION"))
		}
		regions = slices.Compact(slices.Sorted(slices.Values(regions)))
	}

	for _, name := range configedit.Secrets(d) {
		var lines []string
		for _, region := range regions {
			lines = append(lines, phrase.SetSecret(word(name)+region))
		}
		commands = append(commands, cell{Label: "Set the secret " + name, Text: strings.Join(lines, "\n")})
	}
	return commands
}

// selectOptions returns an option for each value, after one for no value unless none is empty.
func selectOptions(none string, values []string) (out []option) {
	if none != "" {
		out = append(out, option{Text: none})
	}
	for _, value := range values {
		out = append(out, option{Value: value, Text: value})
	}
	return out
}
