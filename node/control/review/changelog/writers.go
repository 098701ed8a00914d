package changelog

import (
	"context"
	"iter"
	"maps"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/internal/diag/wording"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/resource/confighistory"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// Via returns how a request makes its change, such as confighistory.ViaFile. If the client does not specify
// this, Via infers it from the request.
func Via(req *iapmeshv1.ApplyRequest) string {
	switch req.Via {
	case confighistory.ViaFile, confighistory.ViaUpload, confighistory.ViaEdit, confighistory.ViaTerraform,
		confighistory.ViaSetup, confighistory.ViaUndo:
		return req.Via
	}

	fromTerraform := func(r *iapmeshv1.Resource) bool { return r.Source == confighistory.TerraformSource }
	switch {
	case req.FromFiles || len(req.Exports) > 0:
		return confighistory.ViaFile
	case wording.IsUndo(req.Reason):
		return confighistory.ViaUndo
	case len(req.Owners) > 0 || slices.ContainsFunc(req.Resources, fromTerraform):
		return confighistory.ViaTerraform
	case len(req.Base) > 0 || len(req.Resources) == 0:
		return confighistory.ViaEdit
	}
	return confighistory.ViaFile
}

// writer is a source of changes that keeps its own copy of a resource. A restore has the zero value.
type writer struct {
	by     string // the author, in the format of ConfigChange.By
	via    string
	export string // an export's ID

	exported bool // the copy is an export, with or without an ID
}

// newWriter returns the writer of a change. export is a value from ApplyRequest.exports. A Service has only
// one set of files, so if it applies an export that has no ID, it counts as the same writer as when it
// applies any other file.
//
// File names do not identify a writer, because they differ between machines and standard input has none.
func newWriter(by, via, export string) writer {
	if via == confighistory.ViaEdit { // the ID belongs to the YAML that a console form offers for download
		export = ""
	}

	w := writer{by: by, via: via, export: export, exported: export != ""}
	if strings.HasPrefix(export, confighistory.NoExportID) {
		w.export, w.exported = "", !w.isService()
	}
	return w
}

// same reports whether two changes came from the same writer. An export or a Terraform configuration is the
// same writer regardless of who applies it.
func (w writer) same(other writer) bool {
	switch {
	case w.export != "" || other.export != "":
		return w.export == other.export
	case w.via == confighistory.ViaTerraform:
		return w.via == other.via
	}
	return w == other
}

func (w writer) usesFiles() bool {
	return w.via == confighistory.ViaFile || w.via == confighistory.ViaUpload
}

// isPerson reports whether the writer signed in with an email address, as in "ana@example.com (okta/00u1)".
func (w writer) isPerson() bool { return strings.Contains(w.by, "@") }

func (w writer) isService() bool {
	return strings.HasPrefix(w.by, identity.ServiceProvider+"/") && !w.isPerson()
}

func (w writer) isPipeline() bool { return w.isService() && w.usesFiles() }

// step is one replacement of the manifest.
type step struct {
	change *iapmeshv1.ConfigChange
	past   *iapmeshv1.PastManifest
}

// via returns how the change was made. Leaders before release 0.6 did not record that.
func (s step) via() string {
	switch {
	case s.past.ReplacedVia != "" || s.change.Restore:
		return s.past.ReplacedVia
	case wording.IsUndo(s.change.Reason):
		return confighistory.ViaUndo
	case wording.IsSetup(s.change.Reason):
		return confighistory.ViaSetup
	}
	return confighistory.ViaFile
}

// write is the effect of one step on one resource.
type write struct {
	step
	writer  writer
	ref     resource.Ref
	changed *iapmeshv1.ChangedResource // nil if the writer applied the version that was already in force
}

// isFromFile reports whether the write came from a file that the CLI applied. Pruning relies on the result,
// so it is false for a person's change from an older release, which may have been made in the console
// instead.
func (w write) isFromFile() bool {
	uncertain := w.past.ReplacedVia == "" && w.writer.isPerson()
	return !uncertain && (w.writer.via == confighistory.ViaFile || w.writer.via == confighistory.ViaSetup)
}

// isCreation reports whether the write created a new resource, so that any earlier writes were to a different
// resource with the same name.
func (w write) isCreation() bool {
	return w.changed.GetAction() == "create" && w.writer.via != confighistory.ViaUndo && !w.change.Restore
}

// writes yields the writes since the last gap in the history, newest first. It verifies no digests.
func (w *walk) writes() iter.Seq[write] {
	return func(yield func(write) bool) {
		for entry := range w.records {
			if w.isAhead(entry) {
				continue
			}
			if _, ok := w.back(entry, func(*iapmeshv1.ConfigChange) bool { return false }); !ok {
				return
			}

			s, via := w.passed, w.passed.via()
			changed := make(map[resource.Ref]*iapmeshv1.ChangedResource, len(s.change.Resources))
			for _, r := range s.change.Resources {
				changed[refOf(r)] = r
			}

			for _, e := range slices.Concat(s.past.Differences, s.past.Reapplied) {
				ref := resource.Ref{Kind: e.Kind, Name: e.Name}
				if !yield(write{s, newWriter(s.change.By, via, e.ReplacedByExport), ref, changed[ref]}) {
					return
				}
			}
		}
	}
}

// Writers returns who has applied the existing resources from files. caller has the format of
// ConfigChange.By.
func Writers(ctx context.Context, s Store, caller string) (*iapmeshv1.ResourceWriters, error) {
	history, err := newWalk(ctx, s)
	if err != nil {
		return nil, err
	}

	out := &iapmeshv1.ResourceWriters{Services: map[string]string{}}
	pending := hashesOf(history.current)
	tracker := newTracker(history.current, slices.Collect(maps.Keys(pending)))
	for w := range history.writes() {
		if tracker.done() {
			break
		}
		tracker.add(w)
		if _, ok := pending[w.ref]; !ok {
			continue
		}

		fromFile := w.isFromFile()
		if fromFile && w.changed.GetAction() == "delete" {
			continue // the resource was later restored, so it keeps its earlier writer
		}

		// An administrator's export includes other writers' resources, and does not take them over.
		adopts := !w.writer.exported || w.writer.isService() || w.changed.GetAction() == "create"
		if fromFile && adopts && w.writer.by == caller {
			out.AppliedByCaller = append(out.AppliedByCaller, w.ref.String())
		}

		switch {
		case fromFile && w.writer.isService():
			out.Services[w.ref.String()] = w.writer.by
			delete(pending, w.ref)
		case w.isCreation():
			delete(pending, w.ref)
		}
	}

	out.Provenance = tracker.results()
	slices.Sort(out.AppliedByCaller)
	out.AppliedByCaller = slices.DeleteFunc(slices.Compact(out.AppliedByCaller), func(ref string) bool {
		service, managed := out.Services[ref]
		return managed && service != caller
	})
	return out, nil
}
