package accessrequest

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
func (h *Handler) listed(r *iapmeshv1.AccessRequest) RequestDetails {
	d := RequestDetails{AccessRequest: h.summary(r), Requester: called(r.Requester),
		Account: r.Requester.GetSubject(), Reason: r.Reason, AskedAt: state.Time(r.AskedAt)}
	g := h.View.Config.TemporaryGroups[r.Group]
	if g == nil {
		return d
	}
	d.Description = g.Description
	if d.State != RequestOpen {
		return d
	}
	d.MayAnswer = h.View.MayAnswer(&h.Who, r)
	d.NeedsFactor = d.MayAnswer && !h.waitsForAnother(r) && g.NeedsFactor(&h.Who, h.Now())
	if held := h.View.Extended(r, h.Now()); held != nil {
		d.Extends = state.Time(held.EndsAt)
	}
	return d
}

func (h *Handler) details(r *iapmeshv1.AccessRequest) RequestDetails {
	d := h.listed(r)
	if h.View.Config.MayApprove(&h.Who, r.Group) {
		d.Opens = h.View.Config.Opens(r.Group)
	}
	return d
}

// readable returns the request with this id, which may be cut as lists show it. It returns nil unless there
// is exactly one that the user may read.
func (h *Handler) readable(id string) *iapmeshv1.AccessRequest {
	id = strings.ToLower(id)
	if len(id) != audit.ShortID {
		r := h.View.AccessRequest(id)
		if r == nil || !h.View.MayRead(&h.Who, r) {
			return nil
		}
		return r
	}
	var found []*iapmeshv1.AccessRequest
	for _, r := range h.View.AccessRequests() {
		if strings.HasPrefix(r.Id, id) && h.View.MayRead(&h.Who, r) {
			found = append(found, r)
		}
	}
	if len(found) != 1 {
		return nil
	}
	return found[0]
}

// waitsForAnother reports whether the user has given the first of the two approvals that a request needs.
func (h *Handler) waitsForAnother(r *iapmeshv1.AccessRequest) bool {
	first := h.View.FirstApproval(r.Id, h.Now())
	return first != nil && h.View.Config.TemporaryGroups[r.Group].NeedsTwo() &&
		state.SamePerson(first.Approver, state.PersonOf(&h.Who))
}

// toAnswer lists the requests that wait for the user, the newest first.
func (h *Handler) toAnswer() (all []*iapmeshv1.AccessRequest) {
	for _, r := range h.View.AccessRequests() {
		if state.IsOpen(r, h.Now()) && h.View.MayAnswer(&h.Who, r) && !h.waitsForAnother(r) {
			all = append(all, r)
		}
	}
	return all
}

// listWaiting answers programs. People have the list in the portal.
func (h *Handler) listWaiting() {
	if page.Wanted(h.HTTP) {
		h.Redirect(codeAccess, web.PathRoutes)
		return
	}
	all := h.toAnswer()
	list := WaitingRequests{Requests: []RequestDetails{}, Omitted: max(0, len(all)-maxWaiting)}
	for _, r := range all[:len(all)-list.Omitted] {
		list.Requests = append(list.Requests, h.listed(r))
	}
	h.WriteJSON(http.StatusOK, "application/json", list)
}
