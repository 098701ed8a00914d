package console

import (
	"cmp"
	"maps"
	"net/url"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/access"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const requestsPath = "/access/requests"

func accessRequestLink(id string) string { return requestsPath + "/" + url.PathEscape(id) }

type requestsPage struct {
	Current, Past, Groups *table
	Older                 cell
	Needs                 string
}

// accessRequests lists who is in a temporary group, who waits for that, and the groups.
func (v *visit) accessRequests() (*screen, error) {
	var current, past []*iapmeshv1.AccessRequest
	members, waiting := map[string]bool{}, 0
	for _, r := range v.view.AccessRequests() {
		switch now := v.cfg.Now(); {
		case state.IsOpen(r, now):
			current = append(current, r)
			waiting++
		case state.IsInForce(r, now):
			current = append(current, r)
			if v.whyInactive(r) == "" {
				members[r.Requester.GetSubject()] = true
			}
		default:
			past = append(past, r)
		}
	}
	data := requestsPage{
		Current: v.requestsTable("memberships", current, "No active memberships or pending requests."),
		Past:    v.requestsTable("past", past, "None."), Groups: v.temporaryGroups(),
		Older: cell{Text: "Older requests are in the audit log", Link: "/audit?answer=admin&from=720h"}}
	if !v.may(keyring.Operator) {
		data.Needs = v.needs(keyring.Operator, "end memberships")
	}
	heading := count(len(members), "user") + agree(len(members), " has", " have") + " temporary access"
	if waiting > 0 {
		heading += ". " + count(waiting, "request") + agree(waiting, " waits", " wait")
	}
	return &screen{Section: "Access", Title: "Access requests", Heading: heading, Live: true, Data: data,
		Lead:    "Open a request to see all activity under it. Approvers review requests in the portal.",
		Command: "iapmesh get memberships"}, nil
}

func (v *visit) requestsTable(id string, all []*iapmeshv1.AccessRequest, empty string) *table {
	t := &table{ID: id, Columns: []string{"Request", "Reason", "State", "Ends", ""}, Empty: empty}
	if id == "past" {
		t.Columns = []string{"Request", "Reason", "State", "Ended"}
	}
	all, t.Pages = pageOf(v, "skip-"+id, all)
	for _, r := range all {
		what := identity.TemporaryPrefix + r.Group
		if v.extends(r) {
			what += ", extension"
		}
		cells := []cell{{Text: personName(r.Requester), Link: accessRequestLink(r.Id), Small: what},
			{Text: r.Reason, Wraps: true}, v.requestState(r), {Text: when(state.Time(r.EndsAt), v.cfg.Now())},
			{Action: v.endButton(r)}}
		t.add(cells[:len(t.Columns)]...)
	}
	return t
}

// extends reports whether a request is for a group in which the user is by an earlier one.
func (v *visit) extends(r *iapmeshv1.AccessRequest) bool {
	now, own := v.cfg.Now(), v.view.AccessRequestsOf(r.Requester.GetSubject())
	return (state.IsOpen(r, now) || state.IsInForce(r, now)) &&
		slices.ContainsFunc(own, func(other *iapmeshv1.AccessRequest) bool {
			return other.Group == r.Group && state.IsInForce(other, now) &&
				state.Time(other.AskedAt).Before(state.Time(r.AskedAt))
		})
}

func personName(p *iapmeshv1.AccessPerson) string { return cmp.Or(p.GetEmail(), p.GetSubject()) }

// whyInactive asks the leader, who knows the user's sessions. Without one, the user counts as a requester:
// that is the safe side.
func (v *visit) whyInactive(r *iapmeshv1.AccessRequest) string {
	if v.inactive == nil {
		list, _ := ask(v, iapmeshv1.NewMembershipServiceClient, iapmeshv1.MembershipServiceClient.ListMemberships,
			&iapmeshv1.ListMembershipsRequest{})
		v.inactive = map[string]string{}
		maps.Copy(v.inactive, list.GetInactive())
	}
	return cmp.Or(v.inactive[r.Id], v.view.WhyInactive(r))
}

// requestState says what became of a request, and by whom.
func (v *visit) requestState(r *iapmeshv1.AccessRequest) cell {
	var names []string
	for _, p := range state.AnsweredBy(r) {
		name := personName(p)
		if v.view.Keyring.BlockOf(&identity.Identity{Subject: p.Subject, Email: p.Email}) != nil {
			name += " (now blocked)"
		}
		names = append(names, name)
	}
	by := "approved by " + list(names)
	if r.SelfApproved {
		by = "activated without approval"
	}
	switch now := v.cfg.Now(); {
	case state.IsOpen(r, now) && v.view.FirstApproval(r.Id, now) != nil:
		return cell{State: off, Text: "Waits, 1 of 2", Small: by}
	case state.IsOpen(r, now):
		return cell{State: off, Text: "Waits"}
	case state.IsInForce(r, now) && v.whyInactive(r) != "":
		return cell{State: off, Text: "Inactive", Small: v.whyInactive(r) + "; " + by}
	case state.IsInForce(r, now) && r.SelfApproved:
		return cell{State: warning, Text: "Active, emergency", Small: by}
	case state.IsInForce(r, now):
		return cell{State: good, Text: "Active", Small: by}
	case r.State == iapmeshv1.AccessRequestState_ACCESS_REQUEST_STATE_APPROVED:
		return cell{Text: "Ended", Small: by}
	case r.State == iapmeshv1.AccessRequestState_ACCESS_REQUEST_STATE_REFUSED:
		return cell{Text: "Refused", Small: strings.TrimSuffix("by "+list(names)+": "+r.RefusalReason, ": ")}
	case r.State == iapmeshv1.AccessRequestState_ACCESS_REQUEST_STATE_WITHDRAWN:
		return cell{Text: "Withdrawn", Small: "by " + v.forPeople(r.WithdrawnBy)}
	}
	return cell{Text: "Expired", Small: "without an answer"}
}

// endButton is nil if there is nothing to end, or the administrator may not.
func (v *visit) endButton(r *iapmeshv1.AccessRequest) *action {
	a := &action{URL: v.link(), Do: "end-membership", Value: r.Id, Class: dangerous, Text: "End membership",
		Hidden: "of " + personName(r.Requester) + ", " + identity.TemporaryPrefix + r.Group}
	switch now := v.cfg.Now(); {
	case !v.may(keyring.Operator):
		return nil
	case state.IsOpen(r, now):
		a.Text = "Withdraw request"
	case !state.IsInForce(r, now):
		return nil
	}
	return a
}

func (v *visit) endMembership() (string, error) {
	if v.r.PostFormValue("do") != "end-membership" {
		return "", errNoSuchButton
	}
	resp, err := v.deleteMembership(v.r.PostFormValue("value"), "ended at the console")
	return after(v.link(), resp.GetRollout()), err
}

func (v *visit) deleteMembership(id, reason string) (*iapmeshv1.DeleteMembershipResponse, error) {
	return ask(v, iapmeshv1.NewMembershipServiceClient, iapmeshv1.MembershipServiceClient.DeleteMembership,
		&iapmeshv1.DeleteMembershipRequest{Id: id, Reason: reason})
}

// emergencyOf returns the request that a warning is about; nil if it is about something else.
func (v *visit) emergencyOf(w *iapmeshv1.Warning) *iapmeshv1.AccessRequest {
	if w.Kind != iapmeshv1.WarningKind_WARNING_KIND_SELF_APPROVAL {
		return nil
	}
	return v.view.AccessRequest(strings.TrimPrefix(w.Command, "iapmesh get memberships "))
}

// groupColumns are those of groupCells. Never written.
var groupColumns = []string{"Temporary group", "Requesters", "Approvers", "Maximum duration"}

func groupCells(g *iapmeshv1.AccessGroup) []cell {
	approval := cell{Text: capital(access.ApprovalText(g))}
	if g.Approvals == 0 {
		approval.State = warning
	}
	return []cell{{Text: g.Name, Link: userLink(g.Name)}, {Text: strings.Join(g.Requesters, ", ")}, approval,
		{Text: phrase.Duration(g.Max.AsDuration())}}
}

func (v *visit) temporaryGroups() *table {
	t := &table{ID: "groups", Columns: append(slices.Clone(groupColumns), "Routes"),
		Empty: "No temporary groups yet. Add a TemporaryGroup to mesh.yaml and apply it."}
	names, pages := pageOf(v, "skip-groups", slices.Sorted(maps.Keys(v.view.Config.TemporaryGroups)))
	t.Pages = pages
	for _, name := range names {
		g := v.view.Config.TemporaryGroups[name]
		var routes []string
		for _, r := range v.view.Config.RoutesOf(name) {
			routes = append(routes, r.Name)
		}
		cells := groupCells(access.GroupOf(g))
		cells[0].Small = g.Description
		t.add(append(cells, cell{Text: cmp.Or(list(routes), "Not used by any route")})...)
	}
	return t
}

// onRequestTables say who can get access to a route.
type onRequestTables struct {
	Groups, Users *table
	More          string
}

func (v *visit) onRequest(on *iapmeshv1.AccessOnRequest) *onRequestTables {
	if on == nil {
		return nil
	}
	out := &onRequestTables{Groups: &table{Columns: groupColumns},
		Users: &table{Columns: []string{"User", "Can self-approve", "Can request", "Has access now", "Signed in"},
			Empty: "No user who signed in within the last 30 days would gain access through these groups."}}
	for _, g := range on.Groups {
		out.Groups.add(groupCells(g)...)
	}
	shown, pages := pageOf(v, "skip-requesters", on.Requesters)
	out.Users.Pages = pages
	for _, r := range shown {
		name, atOnce := cmp.Or(r.Email, r.Subject), cell{Text: strings.Join(r.AtOnce, ", ")}
		if atOnce.Text != "" {
			atOnce.State = warning
		}
		out.Users.add(cell{Text: name, Link: userLink(name)}, atOnce, cell{Text: strings.Join(r.OnApproval, ", ")},
			yesOrNo(r.HasAccess, off), cell{Text: when(r.SignedInAt.AsTime(), v.cfg.Now())})
	}
	if more := on.WithoutApproval + on.WithApproval - uint64(len(on.Requesters)); more > 0 {
		out.Users.Empty = "The response is too large to list these users."
		out.More = count(more, "more user") + " can get access. Use the CLI to list more."
	}
	return out
}
