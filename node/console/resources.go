package console

import (
	"maps"
	"mime"
	"net/url"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/internal/configedit"
	"github.com/iapmesh/iapmesh/node/internal/privatekeys"
	"github.com/iapmesh/iapmesh/node/resource"
)

const resourcesPath = "/access/resources"

func resourceLink(ref resource.Ref) string {
	return resourcesPath + "/" + ref.Kind + "/" + url.PathEscape(ref.Name)
}

func (v *visit) resourceList() (*screen, error) {
	kind, all := v.r.URL.Query().Get("kind"), v.view.Config.Documents()
	var refs []resource.Ref
	present := map[string]bool{}
	for _, d := range all {
		present[d.Ref().Kind] = true
		if kind == "" || kind == d.Ref().Kind {
			refs = append(refs, d.Ref())
		}
	}
	slices.SortFunc(refs, resource.Ref.Compare)

	p := &configPage{Links: []cell{{Text: "All", Link: resourcesPath, Current: kind == ""}},
		Table: &table{Columns: []string{"Resource", "Kind", "YAML"}, Empty: "No resources of this kind."}}
	for _, k := range slices.Sorted(maps.Keys(present)) {
		p.Links = append(p.Links, cell{Text: k, Link: resourcesPath + "?kind=" + k, Current: k == kind})
	}

	managed := v.terraformManaged()
	refs, p.Table.Pages = pageOf(v, "skip", refs)
	for _, ref := range refs {
		name := cell{Text: ref.Name, Link: resourceLink(ref)}
		if managed(ref) {
			name.Small = "Managed by Terraform"
		}
		p.Table.add(name, cell{Text: ref.Kind}, cell{Text: "Download", Link: resourceLink(ref) + "/download"})
	}
	return configScreen(count(len(all), "resource"), "Open a resource to edit it as YAML or to delete it.",
		"iapmesh get TYPE -o yaml", p), nil
}

// resourceInPath returns the resource that the address names, and its YAML without private keys.
func (v *visit) resourceInPath() (resource.Document, []byte, error) {
	ref := resource.Ref{Kind: v.r.PathValue("kind"), Name: v.r.PathValue("name")}
	d := v.view.Config.Document(ref)
	if d.Spec == nil {
		return d, nil, fault.New(fault.NotFound, "no resource is named %.120q", ref)
	}

	text, err := configedit.Show(d)
	return d, text, err
}

func (v *visit) resourceEditor() (*screen, error) {
	d, text, err := v.resourceInPath()
	if err != nil {
		return nil, err
	}

	ref := d.Ref()
	f := &configForm{Cancel: resourcesPath, Version: v.versionOf(ref), overwrites: true, Fields: []*formField{
		{Name: "yaml", Label: "YAML", Value: string(text), Rows: 16, errorPattern: ".",
			Hint: "Refer to secrets by name, and set their values with the CLI. Comments are not stored."}}}
	f.build = func() (proposal, error) {
		file := []byte(strings.ReplaceAll(v.r.PostFormValue("yaml"), "\r\n", "\n"))
		if len(file) > maxFile {
			return proposal{}, errFileTooLarge
		}
		return proposal{file: file, bases: v.basesOf(ref), next: resourcesPath}, configedit.CheckEdited(ref, file)
	}

	return configScreen("Edit "+ref.String(), "",
		"iapmesh get "+strings.ToLower(ref.Kind)+" "+ref.Name+" -o yaml",
		&configPage{Form: f, Notes: v.editNotes(ref), Commands: secretCommands(d), Links: []cell{
			{Text: "Download", Link: resourceLink(ref) + "/download"},
			{Text: "Past changes", Link: configHistoryPath + "?kind=" + ref.Kind + "&name=" + ref.Name},
			{Text: "Delete…", Link: resourceLink(ref) + "/delete"}}}), nil
}

func (v *visit) deletionForm() (*screen, error) {
	d, _, err := v.resourceInPath()
	if err != nil {
		return nil, err
	}

	ref, lead := d.Ref(), "The preview shows who would gain or lose access."
	refs := []resource.Ref{ref}
	if ref.Kind == "Route" { // a policy cannot name a route that does not exist
		refs = append(refs, configedit.Requirements(v.view.Config, ref.Name)...)
	}
	if len(refs) > 1 {
		lead = "The route's MFA and device requirements are deleted with it. " + lead
	}

	f := &configForm{Button: "Preview the deletion", Cancel: resourceLink(ref), Version: v.versionOf(refs...)}
	f.build = func() (proposal, error) {
		bases := v.basesOf(refs...)
		return proposal{deletes: slices.Sorted(maps.Keys(bases)), bases: bases, next: resourcesPath}, nil
	}
	return configScreen("Delete "+ref.String()+"?", lead,
		"iapmesh delete "+strings.ToLower(ref.Kind)+" "+ref.Name,
		&configPage{Form: f, Notes: v.editNotes(refs...)}), nil
}

func (v *visit) downloadResource() {
	d, text, err := v.resourceInPath()
	if err != nil {
		v.fail(err)
		return
	}
	v.sendYAML(strings.ToLower(d.Ref().Kind)+"-"+d.Ref().Name+".yaml", text)
}

// downloadProposal sends the file of a preview.
func (v *visit) downloadProposal() {
	if err := v.readForm(); err != nil {
		v.fail(err)
		return
	}

	file, err := v.sentFile()
	if err != nil {
		v.fail(err)
		return
	}
	v.sendYAML("change.yaml", privatekeys.Hide(file))
}

func (v *visit) sendYAML(name string, text []byte) {
	header := v.w.Header()
	header.Set("Content-Type", "application/yaml")
	header.Set("Content-Disposition", mime.FormatMediaType("attachment", map[string]string{"filename": name}))
	header.Set("X-Content-Type-Options", "nosniff")
	header.Set("Cache-Control", "no-store")
	v.w.Write(text)
}
