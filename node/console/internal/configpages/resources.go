package configpages

import (
	"bytes"
	"encoding/hex"
	"maps"
	"mime"
	"slices"
	"strconv"
	"strings"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/console/internal/configedit"
	"github.com/iapmesh/iapmesh/node/console/internal/ui"
	"github.com/iapmesh/iapmesh/node/console/internal/web"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/resource/confighistory"
)

func showResources(r *web.Request) (*web.Page, error) {
	kind, all := r.URL.Query().Get("kind"), r.View.Config.Documents()
	var refs []resource.Ref
	present := map[string]bool{}
	for _, d := range all {
		present[d.Ref().Kind] = true
		if kind == "" || kind == d.Ref().Kind {
			refs = append(refs, d.Ref())
		}
	}
	slices.SortFunc(refs, resource.Ref.Compare)

	p := &configPage{Links: []ui.Cell{{Text: "All", Link: ui.ResourcesPath, Current: kind == ""}},
		Table: &ui.Table{Columns: []string{"Resource", "Kind", "YAML"}, Empty: "No resources of this kind."}}
	for _, k := range slices.Sorted(maps.Keys(present)) {
		p.Links = append(p.Links, ui.Cell{Text: k, Link: ui.ResourcesPath + "?kind=" + k, Current: k == kind})
	}

	managed := loadManagers(r)
	refs, p.Table.Pages = web.Paginate(r, "skip", refs)
	for _, ref := range refs {
		name := ui.Cell{Text: ref.Name, Link: ui.ResourceURL(ref), Small: managed.label(ref)}
		p.Table.Add(name, ui.Cell{Text: ref.Kind},
			ui.Cell{Text: "Download", Link: ui.ResourceURL(ref) + "/download"})
	}
	return newPage(ui.Count(len(all), "resource"), "Open a resource to edit it as YAML or to delete it.",
		"iapmesh get TYPE -o yaml", p), nil
}

// resourceInPath returns the resource named in the URL, and its YAML without private keys or credentials
// that the session may not see.
func resourceInPath(r *web.Request) (resource.Document, []byte, error) {
	ref := resource.Ref{Kind: r.PathValue("kind"), Name: r.PathValue("name")}
	d := r.View.Config.Document(ref)
	if d.Spec == nil {
		return d, nil, fault.New(fault.NotFound, "no resource is named %.120q", ref)
	}

	shown := d
	shown.JSON = headerVisibility(r).Hide(d.JSON)
	text, err := configedit.Show(shown)
	return d, text, err
}

func resourceEditor(r *web.Request) (*web.Page, error) {
	d, text, err := resourceInPath(r)
	if err != nil {
		return nil, err
	}

	ref := d.Ref()
	f := &configForm{Cancel: ui.ResourcesPath, Version: versionOf(r, ref), overwrites: true,
		Fields: []*formField{
			{Name: "yaml", Label: "YAML", Value: string(text), Rows: 16,
				Hint: "Refer to secrets by name, and set their values with the CLI. Comments are not stored."}}}
	f.build = func() (proposal, error) {
		file := []byte(strings.ReplaceAll(r.PostFormValue("yaml"), "\r\n", "\n"))
		if len(file) > web.MaxUpload {
			return proposal{}, web.ErrFileTooLarge
		}
		return proposal{file: file, bases: basesOf(r, ref), next: ui.ResourcesPath},
			configedit.CheckEdited(ref, file)
	}

	return newPage("Edit "+ref.String(), "",
		"iapmesh get "+strings.ToLower(ref.Kind)+" "+ref.Name+" -o yaml",
		&configPage{Form: f, Notes: editNotes(r, ref), Commands: secretCommands(d), Links: []ui.Cell{
			{Text: "Download", Link: ui.ResourceURL(ref) + "/download"},
			{Text: "Past changes", Link: ui.HistoryPath + "?kind=" + ref.Kind + "&name=" + ref.Name},
			{Text: "Delete…", Link: ui.ResourceURL(ref) + "/delete"}}}), nil
}

func deletionForm(r *web.Request) (*web.Page, error) {
	d, _, err := resourceInPath(r)
	if err != nil {
		return nil, err
	}

	ref, lead := d.Ref(), "The preview shows who would gain or lose access."
	refs := []resource.Ref{ref}
	// Delete the route's requirement policies too, because a policy cannot name a route that does not exist.
	if ref.Kind == "Route" {
		refs = append(refs, configedit.Requirements(r.View.Config, ref.Name)...)
	}
	if len(refs) > 1 {
		lead = "The route's MFA and device requirements are deleted with it. " + lead
	}

	f := &configForm{Button: "Preview the deletion", Cancel: ui.ResourceURL(ref), Version: versionOf(r, refs...)}
	f.build = func() (proposal, error) {
		bases := basesOf(r, refs...)
		return proposal{deletes: slices.Sorted(maps.Keys(bases)), bases: bases, next: ui.ResourcesPath}, nil
	}
	return newPage("Delete "+ref.String()+"?", lead,
		"iapmesh delete "+strings.ToLower(ref.Kind)+" "+ref.Name,
		&configPage{Form: f, Notes: editNotes(r, refs...)}), nil
}

func downloadResource(r *web.Request) {
	d, text, err := resourceInPath(r)
	if err != nil {
		r.Fail(err)
		return
	}
	text = append([]byte(exportLines(d.Hash[:], confighistory.NewExportID())), text...)
	sendYAML(r, strings.ToLower(d.Ref().Kind)+"-"+d.Ref().Name+".yaml", text)
}

// exportLines returns the comments that keep a downloaded resource from overwriting later changes, as in the
// output of "iapmesh get -o yaml".
func exportLines(base []byte, id string) string {
	return resource.BasePrefix + hex.EncodeToString(base) + "\n" + resource.ExportPrefix + id + "\n"
}

// downloadProposal sends a preview's YAML file as a download. The preview's apply button sends the same
// export ID, so the file is still current after the change has been applied in the console.
func (h *handlers) downloadProposal(r *web.Request) {
	if err := r.ReadForm(); err != nil {
		r.Fail(err)
		return
	}

	file, err := sentFile(r)
	if err != nil {
		r.Fail(err)
		return
	}
	bases, err := decodeBases(formValue(r, "bases"))
	if err != nil {
		r.Fail(err)
		return
	}

	// The ID is copied into the file, so accept only what the preview can have sent.
	id := formValue(r, "export")
	if _, err := hex.DecodeString(id); err != nil || id == "" {
		id = confighistory.NewExportID()
	}

	err = h.whileParsing(r, func() (err error) {
		file, err = withExportLines(file, bases, id)
		return err
	})
	if err != nil {
		r.Fail(err)
		return
	}
	sendYAML(r, "change.yaml", resource.HidePrivateKeys(file))
}

// withExportLines inserts exportLines above each document of a file that replaces an existing resource.
func withExportLines(file []byte, bases map[string][]byte, id string) ([]byte, error) {
	docs, err := resource.Parse(fileName, file)
	if err != nil {
		return nil, err
	}

	above := map[string]string{} // by Document.Source
	for _, d := range docs {
		if base := bases[d.Ref().String()]; len(base) > 0 {
			above[d.Source] = exportLines(base, id)
		}
	}

	var out []byte
	for i, line := range slices.Collect(bytes.Lines(file)) {
		out = append(out, above[fileName+":"+strconv.Itoa(i+1)]...)
		out = append(out, line...)
	}
	return out, nil
}

func sendYAML(r *web.Request, name string, text []byte) {
	header := r.Writer.Header()
	header.Set("Content-Type", "application/yaml")
	header.Set("Content-Disposition", mime.FormatMediaType("attachment", map[string]string{"filename": name}))
	header.Set("X-Content-Type-Options", "nosniff")
	header.Set("Cache-Control", "no-store")
	r.Writer.Write(text)
}
