package configpages

import (
	"github.com/iapmesh/iapmesh/node/console/internal/web"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/resource/confighistory"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// managers identifies the resources that Terraform or CI may overwrite after an edit in the console.
type managers struct {
	config   *resource.Configuration
	owned    map[resource.Ref]bool // resources owned by a Terraform state
	services map[string]string     // maps kind/name to the Service that applies it from files
}

// loadManagers finds out which resources are managed by Terraform or CI. It makes the leader read the
// history, so call it only once per page. Without a leader, the result has only the resources that Terraform
// wrote last.
func loadManagers(r *web.Request) managers {
	resp, _ := leaderManifest(r, true)

	m := managers{config: r.View.Config, owned: map[resource.Ref]bool{},
		services: resp.GetWriters().GetServices()}
	for _, e := range resp.GetManifest().GetEntries() {
		ref := resource.Ref{Kind: e.Kind, Name: e.Name}
		m.owned[ref] = e.Owner != "" || resp.GetWriters().GetProvenance()[ref.String()].GetTerraform()
	}
	return m
}

func (m managers) isTerraform(ref resource.Ref) bool {
	return m.owned[ref] || m.config.Document(ref).Source == confighistory.TerraformSource
}

// label returns the caption shown next to a managed resource in a list, or "".
func (m managers) label(ref resource.Ref) string {
	switch {
	case m.isTerraform(ref):
		return "Managed by Terraform"
	case m.services[ref.String()] != "":
		return "Managed by CI"
	}
	return ""
}

// notes returns a warning if Terraform or CI manages the resource.
func (m managers) notes(ref resource.Ref) []string {
	switch service := m.services[ref.String()]; {
	case m.isTerraform(ref):
		return []string{ref.String() + " is managed by Terraform. Change it there, or the next terraform " +
			"apply may revert your change."}
	case service != "":
		return []string{ref.String() + " is managed by CI (" + service + "). Change it in the repository, " +
			"or the next CI run may fail or revert your change."}
	}
	return nil
}

// changeNotes returns the notes for the resources that a change modifies.
func (m managers) changeNotes(changes []*iapmeshv1.ResourceChange) (notes []string) {
	for _, ch := range changes {
		if ch.Action != "unchanged" {
			notes = append(notes, m.notes(resource.Ref{Kind: ch.Kind, Name: ch.Name})...)
		}
	}
	return notes
}

// undoNotes returns the notes for undoing a change. It omits Terraform resources, which confighistory.Undo
// already warns about.
func (m managers) undoNotes(change *iapmeshv1.ConfigChange) (notes []string) {
	for _, ch := range confighistory.Diff(change) {
		if ref := (resource.Ref{Kind: ch.Kind, Name: ch.Name}); !m.isTerraform(ref) {
			notes = append(notes, m.notes(ref)...)
		}
	}
	return notes
}
