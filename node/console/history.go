package console

import (
	"cmp"

	"github.com/iapmesh/iapmesh/internal/confighistory"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/node/internal/configedit"
	"github.com/iapmesh/iapmesh/node/resource"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const configHistoryPath = "/access/history"

func parseConfigRevision(text string) (*iapmeshv1.Revision, error) {
	at, err := revision.Parse(text)
	return &iapmeshv1.Revision{Epoch: at.Epoch, Index: at.Index}, fault.Wrap(fault.Invalid, err)
}

func configRevisionText(r *iapmeshv1.Revision) string {
	return revision.Revision{Epoch: r.GetEpoch(), Index: r.GetIndex()}.String()
}

func (v *visit) configHistory() (_ *screen, err error) {
	query := v.r.URL.Query()
	req := &iapmeshv1.ListConfigChangesRequest{Kind: query.Get("kind"), Name: query.Get("name"),
		PageSize: rowsOnPage}
	if before := query.Get("before"); before != "" {
		if req.Before, err = parseConfigRevision(before); err != nil {
			return nil, err
		}
	}

	t := &table{Columns: []string{"Revision", "Time", "By", "Changes", "Reason"}, Empty: "No changes found."}
	v.needsLeader = !v.cutOff()
	resp, err := ask(v, iapmeshv1.NewConfigHistoryServiceClient, confighistory.List, req)
	if fault.Is(err, fault.Unavailable) {
		t.Empty = "The history is unavailable until a leader responds."
	} else if err != nil {
		return nil, err
	}

	for _, change := range resp.GetChanges() {
		id := configRevisionText(change.Revision)
		t.add(cell{Text: id, Link: configHistoryPath + "/" + id}, cell{Text: when(change.At.AsTime(), v.cfg.Now())},
			cell{Text: confighistory.Author(change)}, cell{Text: capital(confighistory.Summary(change, 3))},
			cell{Text: change.Reason})
	}
	if next := resp.GetNextBefore(); next != nil {
		t.Pages = &pager{Next: cell{Text: "Earlier changes", Link: v.link("before", configRevisionText(next))}}
	}

	heading := "Configuration history"
	if req.Name != "" {
		heading = "History of " + printable(req.Kind+"/"+req.Name)
	}
	return configScreen(heading, "Open a revision to read its diff or to undo it.", "iapmesh history",
		&configPage{Table: t}), nil
}

// configRevision shows one change, with the form that undoes it.
func (v *visit) configRevision() (*screen, error) {
	at, err := parseConfigRevision(v.r.PathValue("revision"))
	if err != nil {
		return nil, err
	}

	v.needsLeader = !v.cutOff()
	change, err := ask(v, iapmeshv1.NewConfigHistoryServiceClient, confighistory.Get,
		&iapmeshv1.GetConfigChangeRequest{Revision: at})
	if err != nil {
		return nil, err
	}

	p := &configPage{Facts: []cell{{Label: "Time", Text: exactly(change.At.AsTime(), v.cfg.Now())},
		{Label: "By", Text: printable(confighistory.Author(change))},
		{Label: "Reason", Text: printable(cmp.Or(change.Reason, "None given"))}}}
	if p.Diff, err = diffOfChanges(confighistory.Diff(change)); err != nil {
		return nil, err
	}

	if undo, err := confighistory.Reverse(change, ""); err != nil {
		p.Notes = []string{v.withTimes(sentence(err.Error()))}
	} else {
		p.Notes = append(v.editNotes(), undo.Warnings...)
		p.Form = &configForm{Button: "Preview the undo", Cancel: configHistoryPath,
			build: func() (proposal, error) { return undoProposal(undo) }}
	}

	id := configRevisionText(at)
	return configScreen("Revision "+id, sentence(confighistory.Summary(change, 3)),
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
		reasonPrefix: undo.Request.Reason, next: configHistoryPath}, err
}
