package console

import (
	"cmp"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/node/access"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// maxTrail is how many requests, and how many events, are read for the page of one membership.
const maxTrail = 5000

type membershipPage struct {
	Facts   []cell
	End     *action
	Missing []string
	Records *table
}

// accessRequest shows one request for a temporary group, and all that was done under it. The mesh keeps the
// request for a day after its end, and the audit log for longer: either is enough.
func (v *visit) accessRequest() (*screen, error) {
	id := strings.ToLower(v.r.PathValue("request"))
	v.recordSearch(audit.ActionSearch, &iapmeshv1.QueryRequest{RequestId: id})

	mesh, done := v.searcher(v.view, searchWithin)
	defer done()
	data := &membershipPage{Records: &table{Columns: auditColumns}}
	trail, err := mesh.Trail(v.r.Context(), id)
	if err == nil {
		id = trail.ID
		v.addTrail(data, mesh, trail)
	}
	var user, group string
	switch r := v.view.AccessRequest(id); {
	case r != nil:
		user, group = personName(r.Requester), identity.TemporaryPrefix+r.Group
		data.Facts, data.End = v.requestFacts(r), v.endButton(r)
	case err != nil:
		return nil, err
	default:
		first := trail.Steps[0].Detail
		user, group, data.Facts = cmp.Or(first["email"], trail.User), first["group"], v.recordedFacts(trail)
	}
	if fault.Is(err, fault.NotFound) {
		data.Missing = []string{"This request is not in the audit log yet. Reload the page in a moment."}
	} else if err != nil {
		data.Missing = []string{"The audit log cannot be read. " + sentence(err.Error())}
	}
	return &screen{Section: "Access", Title: "Access request", Data: data,
		Heading: printable("Request from " + clip(user) + " for " + group),
		Command: "iapmesh query audit --limit 0 --membership " + word(id)}, nil
}

func (v *visit) requestFacts(r *iapmeshv1.AccessRequest) []cell {
	now, name := v.cfg.Now(), personName(r.Requester)
	status := v.requestState(r)
	status.Label, status.Small = "State", printable(status.Small)
	duration := cell{Label: "Requested", Text: phrase.Duration(r.Duration.AsDuration())}
	if r.Granted != nil {
		duration.Small = phrase.Duration(state.Granted(r)) + " granted"
	} else if first := v.view.FirstApproval(r.Id, now); first != nil {
		duration.Small = phrase.Duration(first.Duration.AsDuration()) + " granted by the first approver"
	}
	ends := cell{Label: "Ends", Text: when(state.Time(r.EndsAt), now)}
	if !now.Before(state.Time(r.EndsAt)) {
		ends.Label = "Ended"
	}
	return []cell{status, {Label: "Reason", Text: printable(r.Reason)},
		{Label: "User", Text: printable(name), Link: userLink(name), Small: printable(r.Requester.GetSubject())},
		{Label: "Group", Text: identity.TemporaryPrefix + r.Group,
			Link: userLink(identity.TemporaryPrefix + r.Group)},
		{Label: "Asked", Text: when(state.Time(r.AskedAt), now)}, duration, ends}
}

// recordedFacts are those of a request that the mesh has deleted.
func (v *visit) recordedFacts(t *access.Trail) []cell {
	facts := []cell{{Label: "State", Text: "Over", Small: "Only in the audit log"},
		{Label: "User", Text: printable(t.User), Link: userLink(t.User)}}
	for _, step := range t.Steps {
		if step.Detail["action"] == "access.request" {
			facts = append(facts, cell{Label: "Reason", Text: printable(step.Detail["reason"])},
				cell{Label: "Asked", Text: when(step.Time, v.cfg.Now())})
		}
	}
	return facts
}

// addTrail adds a row for each step, request, command and statement, and says what may be missing.
func (v *visit) addTrail(data *membershipPage, mesh *access.Mesh, trail *access.Trail) {
	var records []access.Record
	missing := slices.Clone(trail.Missing)
	for _, req := range trail.Queries() {
		req.Limit = maxTrail
		found, err := mesh.Search(v.r.Context(), req)
		if err != nil {
			missing = append(missing, "The audit log cannot be read. "+sentence(err.Error()))
			continue
		}
		if found.Matches > uint64(len(found.Records)) {
			missing = append(missing, "There are too many records for one page, so the oldest are omitted. Run the "+
				"command below to see them all.")
		}
		records, missing = append(records, found.Records...), append(missing, found.Missing...)
	}
	if trail.Approved() {
		missing = append(missing, v.missing(mesh, &access.Found{})...)
	}
	slices.Sort(missing)
	data.Missing = slices.Compact(missing)
	records = slices.DeleteFunc(trail.Select(records),
		func(r access.Record) bool { return r.Kind == audit.KindGroups })
	rows, pages := pageOf(v, "skip", entriesOf(records))
	v.addOutcomes(mesh, rows)
	for _, e := range rows {
		v.addEntry(data.Records, e)
	}
	data.Records.Pages = pages
}
