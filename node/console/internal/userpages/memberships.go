package userpages

import (
	"cmp"
	"maps"
	"slices"
	"strings"
	"sync"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/text/escape"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/internal/text/shell"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/access"
	"github.com/iapmesh/iapmesh/node/console/internal/auditview"
	"github.com/iapmesh/iapmesh/node/console/internal/policyview"
	"github.com/iapmesh/iapmesh/node/console/internal/ui"
	"github.com/iapmesh/iapmesh/node/console/internal/web"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

type requestsPage struct {
	Current, Past, Groups *ui.Table
	Older                 ui.Cell
	Needs                 string
}

// showAccessRequests lists current, pending and past memberships, and the temporary groups.
func showAccessRequests(r *web.Request) (*web.Page, error) {
	whyInactive := inactiveReasons(r)
	var current, past []*iapmeshv1.AccessRequest
	members, waiting := map[string]bool{}, 0
	for _, request := range r.View.AccessRequests() {
		switch now := r.Now(); {
		case state.IsOpen(request, now):
			current = append(current, request)
			waiting++
		case state.IsInForce(request, now):
			current = append(current, request)
			if whyInactive(request) == "" {
				members[request.Requester.GetSubject()] = true
			}
		default:
			past = append(past, request)
		}
	}

	data := requestsPage{
		Current: requestsTable(r, "memberships", current, whyInactive),
		Past:    requestsTable(r, "past", past, whyInactive), Groups: temporaryGroups(r),
		Older: ui.Cell{Text: "Older requests are in the audit log", Link: "/audit?answer=admin&from=720h"},
		Needs: r.RoleHint(keyring.Operator, "end memberships")}

	heading := ui.Count(len(members), "user") + ui.Plural(len(members), " has", " have") + " temporary access"
	if waiting > 0 {
		heading += ". " + ui.Count(waiting, "request") + ui.Plural(waiting, " waits", " wait")
	}
	return &web.Page{Section: "Applications", Title: "Access requests", Heading: heading,
		Live: true, Data: data,
		Lead:    "Open a request to see all activity under it. Approvers review requests in the portal.",
		Command: "iapmesh get memberships"}, nil
}

func requestsTable(r *web.Request, id string, all []*iapmeshv1.AccessRequest, why inactiveReason) *ui.Table {
	t := &ui.Table{ID: id, Columns: []string{"Request", "Reason", "State", "Ends", ""},
		Empty: "No active memberships or pending requests."}
	if id == "past" {
		t.Columns, t.Empty = []string{"Request", "Reason", "State", "Ended"}, "None."
	}

	all, t.Pages = web.Paginate(r, "skip-"+id, all)
	for _, request := range all {
		what := identity.TemporaryPrefix + request.Group
		if extends(r, request) {
			what += ", extension"
		}
		cells := []ui.Cell{{Text: personName(request.Requester), Link: ui.AccessRequestURL(request.Id),
			Small: what},
			{Text: request.Reason, Wraps: true}, requestState(r, request, why),
			{Text: ui.Time(state.Time(request.EndsAt), r.Now())}, {Action: endButton(r, request)}}
		t.Add(cells[:len(t.Columns)]...)
	}
	return t
}

// extends reports whether a request extends a membership that the user already has.
func extends(r *web.Request, request *iapmeshv1.AccessRequest) bool {
	now, own := r.Now(), r.View.AccessRequestsOf(request.Requester.GetSubject())
	return (state.IsOpen(request, now) || state.IsInForce(request, now)) &&
		slices.ContainsFunc(own, func(other *iapmeshv1.AccessRequest) bool {
			return other.Group == request.Group && state.IsInForce(other, now) &&
				state.Time(other.AskedAt).Before(state.Time(request.AskedAt))
		})
}

func personName(p *iapmeshv1.AccessPerson) string { return cmp.Or(p.GetEmail(), p.GetSubject()) }

// inactiveReason returns the reason why a current membership grants no access, or "" if it is active.
type inactiveReason func(*iapmeshv1.AccessRequest) string

// inactiveReasons returns an inactiveReason that queries the leader at most once, because the leader knows
// the users' sessions. Without a leader, users are assumed to still be eligible, so that the page never
// understates their access.
func inactiveReasons(r *web.Request) inactiveReason {
	fromLeader := sync.OnceValue(func() map[string]string {
		list, _ := web.Call(r, iapmeshv1.NewMembershipServiceClient,
			iapmeshv1.MembershipServiceClient.ListMemberships, &iapmeshv1.ListMembershipsRequest{})
		return list.GetInactive()
	})
	return func(request *iapmeshv1.AccessRequest) string {
		return cmp.Or(fromLeader()[request.Id], r.View.WhyInactive(request))
	}
}

// requestState returns a table cell that shows an access request's state and who approved or refused it.
func requestState(r *web.Request, request *iapmeshv1.AccessRequest, whyInactive inactiveReason) ui.Cell {
	var names []string
	for _, p := range state.AnsweredBy(request) {
		name := personName(p)
		if r.View.Keyring.BlockOf(&identity.Identity{Subject: p.Subject, Email: p.Email}) != nil {
			name += " (now blocked)"
		}
		names = append(names, name)
	}

	by := "approved by " + ui.List(names)
	if request.SelfApproved {
		by = "activated without approval"
	}

	switch now := r.Now(); {
	case state.IsOpen(request, now) && r.View.FirstApproval(request.Id, now) != nil:
		return ui.Cell{State: ui.Off, Text: "Waits, 1 of 2", Small: by}
	case state.IsOpen(request, now):
		return ui.Cell{State: ui.Off, Text: "Waits"}
	case state.IsInForce(request, now) && whyInactive(request) != "":
		return ui.Cell{State: ui.Off, Text: "Inactive", Small: whyInactive(request) + "; " + by}
	case state.IsInForce(request, now) && request.SelfApproved:
		return ui.Cell{State: ui.Warn, Text: "Active, emergency", Small: by}
	case state.IsInForce(request, now):
		return ui.Cell{State: ui.OK, Text: "Active", Small: by}
	case request.State == iapmeshv1.AccessRequestState_ACCESS_REQUEST_STATE_APPROVED:
		return ui.Cell{Text: "Ended", Small: by}
	case request.State == iapmeshv1.AccessRequestState_ACCESS_REQUEST_STATE_REFUSED:
		return ui.Cell{Text: "Refused",
			Small: strings.TrimSuffix("by "+ui.List(names)+": "+request.RefusalReason, ": ")}
	case request.State == iapmeshv1.AccessRequestState_ACCESS_REQUEST_STATE_WITHDRAWN:
		return ui.Cell{Text: "Withdrawn", Small: "by " + r.Humanize(request.WithdrawnBy)}
	}
	return ui.Cell{Text: "Expired", Small: "without an answer"}
}

// endButton returns the link to the page that ends a membership or withdraws a pending request. It returns
// nil if the request has already ended or the administrator lacks the required role.
func endButton(r *web.Request, request *iapmeshv1.AccessRequest) *ui.Action {
	a := &ui.Action{URL: ui.AccessRequestURL(request.Id) + "/end", Class: ui.DangerButton,
		Text:   "End membership…",
		Hidden: "of " + personName(request.Requester) + ", " + identity.TemporaryPrefix + request.Group}
	switch now := r.Now(); {
	case !r.HasRole(keyring.Operator):
		return nil
	case state.IsOpen(request, now):
		a.Text = "Withdraw request…"
	case !state.IsInForce(request, now):
		return nil
	}
	return a
}

// confirmEndMembership renders the confirmation page for ending a membership or withdrawing a request.
func confirmEndMembership(r *web.Request) (*web.Page, error) {
	id := strings.ToLower(r.PathValue("request"))
	request, now := r.View.AccessRequest(id), r.Now()
	s := &web.Page{Section: "Applications", Title: "End a membership",
		Command: "iapmesh delete membership " + shell.Operand(id)}
	if request == nil || !state.IsOpen(request, now) && !state.IsInForce(request, now) {
		s.Heading = "This request is neither active nor pending"
		s.Data = ui.Confirmation{Done: true, Back: ui.Cell{Text: "Show all requests", Link: ui.RequestsPath}}
		return s, nil
	}

	user, group := escape.Lines(personName(request.Requester)), identity.TemporaryPrefix+request.Group
	s.Heading, s.Lead = "End the membership of "+user+" in "+group+"?", "Nothing has been changed yet."
	choice := ui.Choice{Title: "The request from " + user,
		Description: "Reason: “" + escape.Lines(request.Reason) + "”",
		Button:      &ui.Action{Do: "end-membership", Class: ui.ConfirmButton, Text: "End the membership"},
		Effects: []ui.Cell{{Text: "The membership ends immediately, with all its extensions."},
			{Text: "Open connections that depend on it are closed."}}}
	if state.IsOpen(request, now) {
		s.Heading = "Withdraw the request from " + user + " for " + group + "?"
		choice.Button.Text = "Withdraw the request"
		choice.Effects = []ui.Cell{{Text: "The request can no longer be approved."}}
	}
	choice.Effects = append(choice.Effects, ui.Cell{Text: "You cannot undo this, but the user can ask again."})

	needs := r.RoleHint(keyring.Operator, "end memberships")
	if needs != "" {
		choice.Button = nil
	}
	s.Data = ui.Confirmation{URL: r.URLWith(), Value: id, Reason: r.Reason(), Needs: needs,
		Choices: []ui.Choice{choice}, Back: ui.Cell{Text: "Cancel", Link: ui.RequestsPath}}
	return s, nil
}

func endMembership(r *web.Request) (string, error) {
	if r.PostFormValue("do") != "end-membership" {
		return "", web.ErrUnknownAction
	}
	id := r.PostFormValue("value")
	resp, err := deleteMembership(r, id, cmp.Or(r.Reason(), "ended at the console"))
	return web.RolloutURL(ui.AccessRequestURL(id), resp.GetRollout()), err
}

func deleteMembership(r *web.Request, id, reason string) (*iapmeshv1.DeleteMembershipResponse, error) {
	return web.Call(r, iapmeshv1.NewMembershipServiceClient, iapmeshv1.MembershipServiceClient.DeleteMembership,
		&iapmeshv1.DeleteMembershipRequest{Id: id, Reason: reason})
}

func temporaryGroups(r *web.Request) *ui.Table {
	t := &ui.Table{ID: "groups", Columns: append(slices.Clone(policyview.GroupColumns), "Routes"),
		Empty: "No temporary groups yet. Add a TemporaryGroup to mesh.yaml and apply it."}
	names, pages := web.Paginate(r, "skip-groups", slices.Sorted(maps.Keys(r.View.Config.TemporaryGroups)))
	t.Pages = pages
	for _, name := range names {
		g := r.View.Config.TemporaryGroups[name]
		var routes []string
		for _, route := range r.View.Config.RoutesOf(name) {
			routes = append(routes, route.Name)
		}
		cells := policyview.GroupCells(access.GroupOf(g))
		cells[0].Small = g.Description
		t.Add(append(cells, ui.Cell{Text: cmp.Or(ui.List(routes), "Not used by any route")})...)
	}
	return t
}

// maxTrail is the maximum number of records that each audit query of a membership's page returns.
const maxTrail = 5000

type membershipPage struct {
	Facts   []ui.Cell
	End     *ui.Action
	Missing []string
	Records *ui.Table
}

// showAccessRequest shows a request for temporary access and all activity during the membership. The
// replicated state keeps a request for a day after it ends, and the audit log keeps it longer, so the page
// works with either source.
func showAccessRequest(r *web.Request) (*web.Page, error) {
	id := strings.ToLower(r.PathValue("request"))
	r.RecordSearch(audit.ActionSearch, &iapmeshv1.QueryRequest{RequestId: id})

	mesh, done := auditview.Searcher(r.Env, r.View, auditview.SearchTimeout)
	defer done()
	data := &membershipPage{Records: &ui.Table{Columns: auditview.Columns}}
	trail, err := mesh.Trail(r.Context(), id)
	if err == nil {
		id = trail.ID
		addTrail(r, data, mesh, trail)
	}

	var user, group string
	switch request := r.View.AccessRequest(id); {
	case request != nil:
		user, group = personName(request.Requester), identity.TemporaryPrefix+request.Group
		data.Facts, data.End = requestFacts(r, request), endButton(r, request)
	case err != nil:
		return nil, err
	default:
		first := trail.Steps[0].Detail
		user, group, data.Facts = cmp.Or(first["email"], trail.User), first["group"], recordedFacts(r, trail)
	}

	if fault.Is(err, fault.NotFound) {
		data.Missing = []string{"This request is not in the audit log yet. Reload the page in a moment."}
	} else if err != nil {
		data.Missing = []string{"The audit log cannot be read. " + ui.Sentence(err.Error())}
	}

	return &web.Page{Section: "Applications", Title: "Access request", Data: data,
		Heading: escape.Lines("Request from " + ui.Clip(user) + " for " + group),
		Command: "iapmesh query audit --limit 0 --membership " + shell.Quote(id)}, nil
}

func requestFacts(r *web.Request, request *iapmeshv1.AccessRequest) []ui.Cell {
	now, name := r.Now(), personName(request.Requester)
	status := requestState(r, request, inactiveReasons(r))
	status.Label, status.Small = "State", escape.Lines(status.Small)

	duration := ui.Cell{Label: "Requested", Text: phrase.Duration(request.Duration.AsDuration())}
	if request.Granted != nil {
		duration.Small = phrase.Duration(state.Granted(request)) + " granted"
	} else if first := r.View.FirstApproval(request.Id, now); first != nil {
		duration.Small = phrase.Duration(first.Duration.AsDuration()) + " granted by the first approver"
	}

	ends := ui.Cell{Label: "Ends", Text: ui.Time(state.Time(request.EndsAt), now)}
	if !now.Before(state.Time(request.EndsAt)) {
		ends.Label = "Ended"
	}

	return []ui.Cell{status, {Label: "Reason", Text: escape.Lines(request.Reason)},
		{Label: "User", Text: escape.Lines(name), Link: ui.UserURL(name),
			Small: escape.Lines(request.Requester.GetSubject())},
		{Label: "Group", Text: identity.TemporaryPrefix + request.Group,
			Link: ui.UserURL(identity.TemporaryPrefix + request.Group)},
		{Label: "Asked", Text: ui.Time(state.Time(request.AskedAt), now)}, duration, ends}
}

// recordedFacts describes a request that remains only in the audit log.
func recordedFacts(r *web.Request, t *access.Trail) []ui.Cell {
	facts := []ui.Cell{{Label: "State", Text: "Over", Small: "Only in the audit log"},
		{Label: "User", Text: escape.Lines(t.User), Link: ui.UserURL(t.User)}}
	for _, step := range t.Steps {
		if step.Detail["action"] == "access.request" {
			facts = append(facts, ui.Cell{Label: "Reason", Text: escape.Lines(step.Detail["reason"])},
				ui.Cell{Label: "Asked", Text: ui.Time(step.Time, r.Now())})
		}
	}
	return facts
}

// addTrail adds a table row for each step, request, command and statement in a membership's audit trail, and
// notes which records may be missing.
func addTrail(r *web.Request, data *membershipPage, mesh *access.Mesh, trail *access.Trail) {
	var records []access.Record
	missing := slices.Clone(trail.Missing)
	for _, req := range trail.Queries() {
		req.Limit = maxTrail
		found, err := mesh.Search(r.Context(), req)
		if err != nil {
			missing = append(missing, "The audit log cannot be read. "+ui.Sentence(err.Error()))
			continue
		}
		if !auditview.IsComplete(found) {
			missing = append(missing, "There are too many records for one page, so the oldest are omitted. Run the "+
				"command below to see them all.")
		}
		records, missing = append(records, found.Records...), append(missing, found.Missing...)
	}

	if trail.Approved() {
		missing = append(missing, auditview.MissingNotes(r, mesh, &access.Found{}, nil)...)
	}
	slices.Sort(missing)
	data.Missing = slices.Compact(missing)

	records = slices.DeleteFunc(trail.Select(records),
		func(record access.Record) bool { return record.Kind == audit.KindGroups })
	rows, pages := web.Paginate(r, "skip", auditview.Entries(records))
	auditview.AddOutcomes(r, mesh, rows)
	for _, e := range rows {
		auditview.AddRow(r, data.Records, e)
	}
	data.Records.Pages = pages
}
