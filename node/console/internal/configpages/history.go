package configpages

import (
	"cmp"
	"slices"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/internal/text/escape"
	"github.com/iapmesh/iapmesh/node/console/internal/configedit"
	"github.com/iapmesh/iapmesh/node/console/internal/ui"
	"github.com/iapmesh/iapmesh/node/console/internal/web"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/resource/confighistory"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

func parseConfigRevision(text string) (*iapmeshv1.Revision, error) {
	at, err := revision.Parse(text)
	return &iapmeshv1.Revision{Epoch: at.Epoch, Index: at.Index}, fault.Wrap(fault.Invalid, err)
}

func configRevisionText(r *iapmeshv1.Revision) string {
	return revision.Revision{Epoch: r.GetEpoch(), Index: r.GetIndex()}.String()
}

func showHistory(r *web.Request) (_ *web.Page, err error) {
	query := r.URL.Query()
	req := &iapmeshv1.ListConfigChangesRequest{Kind: query.Get("kind"), Name: query.Get("name"),
		PageSize: web.PageSize}
	if before := query.Get("before"); before != "" {
		if req.Before, err = parseConfigRevision(before); err != nil {
			return nil, err
		}
	}

	t := &ui.Table{Columns: []string{"Revision", "Time", "By", "Changes", "Reason"}, Empty: "No changes found."}
	r.NeedsLeader = !r.CutOff()
	resp, err := web.Call(r, iapmeshv1.NewConfigHistoryServiceClient,
		iapmeshv1.ConfigHistoryServiceClient.ListConfigChanges, req)
	if fault.Is(err, fault.Unavailable) {
		t.Empty = "The history is unavailable until a leader responds."
	} else if err != nil {
		return nil, err
	}

	for _, change := range resp.GetChanges() {
		id := configRevisionText(change.Revision)
		t.Add(ui.Cell{Text: id, Link: ui.HistoryPath + "/" + id},
			ui.Cell{Text: ui.Time(change.At.AsTime(), r.Now())},
			ui.Cell{Text: confighistory.Author(change)},
			ui.Cell{Text: ui.Capitalize(confighistory.Summary(change, 3))}, ui.Cell{Text: change.Reason})
	}
	if next := resp.GetNextBefore(); next != nil {
		t.Pages = &ui.Pager{Next: ui.Cell{Text: "Earlier changes",
			Link: r.URLWith("before", configRevisionText(next))}}
	}

	heading := "Configuration history"
	if req.Name != "" {
		heading = "History of " + escape.Lines(req.Kind+"/"+req.Name)
	}
	return newPage(heading, "Open a revision to read its diff or to undo it.", "iapmesh history",
		&configPage{Table: t}), nil
}

// showRevision shows one change, with the form that undoes it.
func showRevision(r *web.Request) (*web.Page, error) {
	at, err := parseConfigRevision(r.PathValue("revision"))
	if err != nil {
		return nil, err
	}

	r.NeedsLeader = !r.CutOff()
	change, err := web.Call(r, iapmeshv1.NewConfigHistoryServiceClient, confighistory.Get,
		&iapmeshv1.GetConfigChangeRequest{Revision: at})
	if err != nil {
		return nil, err
	}

	p := &configPage{Facts: []ui.Cell{{Label: "Time", Text: ui.ExactTime(change.At.AsTime(), r.Now())},
		{Label: "By", Text: escape.Lines(confighistory.Author(change))},
		{Label: "Reason", Text: escape.Lines(cmp.Or(change.Reason, "None given"))}}}
	if p.Diff, err = diffOfChanges(confighistory.Diff(change)); err != nil {
		return nil, err
	}

	if undo, err := confighistory.Reverse(change, ""); err != nil {
		p.Notes = []string{r.HumanizeTimes(ui.Sentence(err.Error()))}
	} else {
		p.Notes = slices.Concat(editNotes(r), loadManagers(r).undoNotes(change), undo.Warnings)
		p.Form = &configForm{Button: "Preview the undo", Cancel: ui.HistoryPath,
			build: func() (proposal, error) { return undoProposal(undo) }}
	}

	id := configRevisionText(at)
	return newPage("Revision "+id, ui.Sentence(confighistory.Summary(change, 3)),
		"iapmesh history "+id, p), nil
}

func undoProposal(undo *confighistory.Undo) (proposal, error) {
	var specs []resource.Spec
	for _, r := range undo.Request.Resources {
		d, err := resource.FromJSON(resource.Ref{Kind: r.Kind, Name: r.Name}, r.Spec, r.Source)
		if err != nil {
			return proposal{}, err
		}
		specs = append(specs, d.Spec)
	}

	file, err := configedit.YAML(specs...)
	return proposal{file: file, deletes: undo.Request.Delete, bases: undo.Request.Base, notes: undo.Warnings,
		reasonPrefix: undo.Request.Reason, next: ui.HistoryPath}, err
}
