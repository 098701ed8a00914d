package login

import (
	"net/http"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/node/login/internal/web"
	"github.com/iapmesh/iapmesh/node/page"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// What approvers read before they answer, on a page or with "iapmesh approval".

// RequestDetails is a request for a temporary group, as programs get it at its URL.
type RequestDetails struct {
	AccessRequest
	Requester   string    `json:"requester"` // their e-mail address, or else their account
	Account     string    `json:"account"`   // <idp>/<subject>
	Reason      string    `json:"reason"`
	AskedAt     time.Time `json:"asked_at"`
	Description string    `json:"description,omitempty"` // of the group
	// The end of the membership to which an approval would add the time.
	Extends     time.Time `json:"extends,omitzero"`
	MayAnswer   bool      `json:"may_answer,omitempty"`
	NeedsFactor bool      `json:"needs_second_factor,omitempty"` // before the user can approve

	Opens []resource.Opened `json:"opens,omitempty"` // only for the group's approvers, and not in a list
}

// WaitingRequests is what programs get at PathRequests: the requests that wait for the user's answer.
type WaitingRequests struct {
	Requests []RequestDetails `json:"requests"`          // the newest first
	Omitted  int              `json:"omitted,omitempty"` // so many older ones are not listed
}

// maxWaiting bounds WaitingRequests.
const maxWaiting = 500

// listed is a request without what its group opens.
func (v *visit) listed(r *iapmeshv1.AccessRequest) RequestDetails {
	d := RequestDetails{AccessRequest: v.summary(r), Requester: called(r.Requester),
		Account: r.Requester.GetSubject(), Reason: r.Reason, AskedAt: state.Time(r.AskedAt)}
	g := v.View.Config.TemporaryGroups[r.Group]
	if g == nil {
		return d
	}
	d.Description = g.Description
	if d.State != RequestOpen {
		return d
	}
	d.MayAnswer = v.View.MayAnswer(&v.Who, r)
	d.NeedsFactor = d.MayAnswer && !v.waitsForAnother(r) && g.NeedsFactor(&v.Who, v.cfg.Now())
	if held := v.View.Extended(r, v.cfg.Now()); held != nil {
		d.Extends = state.Time(held.EndsAt)
	}
	return d
}

func (v *visit) details(r *iapmeshv1.AccessRequest) RequestDetails {
	d := v.listed(r)
	if v.View.Config.MayApprove(&v.Who, r.Group) {
		d.Opens = v.View.Config.Opens(r.Group)
	}
	return d
}

// readable returns the request with this id, which may be cut as lists show it. It returns nil unless there
// is exactly one that the user may read.
func (v *visit) readable(id string) *iapmeshv1.AccessRequest {
	id = strings.ToLower(id)
	if len(id) != audit.ShortID {
		r := v.View.AccessRequest(id)
		if r == nil || !v.View.MayRead(&v.Who, r) {
			return nil
		}
		return r
	}
	var found []*iapmeshv1.AccessRequest
	for _, r := range v.View.AccessRequests() {
		if strings.HasPrefix(r.Id, id) && v.View.MayRead(&v.Who, r) {
			found = append(found, r)
		}
	}
	if len(found) != 1 {
		return nil
	}
	return found[0]
}

// waitsForAnother reports whether the user has given the first of the two approvals that a request needs.
func (v *visit) waitsForAnother(r *iapmeshv1.AccessRequest) bool {
	first := v.View.FirstApproval(r.Id, v.cfg.Now())
	return first != nil && v.View.Config.TemporaryGroups[r.Group].NeedsTwo() &&
		state.SamePerson(first.Approver, state.PersonOf(&v.Who))
}

// toAnswer lists the requests that wait for the user, the newest first.
func (v *visit) toAnswer() (all []*iapmeshv1.AccessRequest) {
	for _, r := range v.View.AccessRequests() {
		if state.IsOpen(r, v.cfg.Now()) && v.View.MayAnswer(&v.Who, r) && !v.waitsForAnother(r) {
			all = append(all, r)
		}
	}
	return all
}

// listWaiting answers programs. People have the list in the portal.
func (v *visit) listWaiting() {
	if page.Wanted(v.HTTP) {
		v.Redirect(codeAccess, web.PathRoutes)
		return
	}
	all := v.toAnswer()
	list := WaitingRequests{Requests: []RequestDetails{}, Omitted: max(0, len(all)-maxWaiting)}
	for _, r := range all[:len(all)-list.Omitted] {
		list.Requests = append(list.Requests, v.listed(r))
	}
	v.WriteJSON(http.StatusOK, "application/json", list)
}
