package accessrequest

import (
	"net/http"
	"strings"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/page"
	"github.com/iapmesh/iapmesh/node/signin/login/internal/web"
	"github.com/iapmesh/iapmesh/node/signin/login/loginapi"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// This file provides the details that approvers review, in the browser or in the CLI.

// maxWaiting is the maximum number of requests in WaitingRequests.
const maxWaiting = 500

// listed returns a request's details for use in a list, which omits the Opens field.
func (h *Handler) listed(r *iapmeshv1.AccessRequest) loginapi.RequestDetails {
	d := loginapi.RequestDetails{AccessRequest: h.summary(r), Requester: called(r.Requester),
		Account: r.Requester.GetSubject(), Reason: r.Reason, AskedAt: state.Time(r.AskedAt)}
	g := h.View.Config.TemporaryGroups[r.Group]
	if g == nil {
		return d
	}
	d.Description = g.Description
	if d.State != loginapi.RequestOpen {
		return d
	}
	d.MayAnswer = h.View.MayAnswer(&h.Who, r)
	d.NeedsFactor = d.MayAnswer && !h.waitsForAnother(r) && g.NeedsFactor(&h.Who, h.Now())
	if held := h.View.Extended(r, h.Now()); held != nil {
		d.Extends = state.Time(held.EndsAt)
	}
	return d
}

func (h *Handler) details(r *iapmeshv1.AccessRequest) loginapi.RequestDetails {
	d := h.listed(r)
	if h.View.Config.MayApprove(&h.Who, r.Group) {
		d.Opens = h.View.Config.Opens(r.Group)
	}
	return d
}

// readable returns the request with the given ID, which may be the short ID shown in lists. It returns nil
// unless exactly one request that the user may read matches.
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

// toAnswer returns the requests that await the user's decision, newest first.
func (h *Handler) toAnswer() (all []*iapmeshv1.AccessRequest) {
	for _, r := range h.View.AccessRequests() {
		if state.IsOpen(r, h.Now()) && h.View.MayAnswer(&h.Who, r) && !h.waitsForAnother(r) {
			all = append(all, r)
		}
	}
	return all
}

// listWaiting responds with WaitingRequests as JSON. Browsers are redirected to the portal, which has the
// same list.
func (h *Handler) listWaiting() {
	if page.Wanted(h.HTTP) {
		h.Redirect(codeAccess, web.PathRoutes)
		return
	}
	all := h.toAnswer()
	list := loginapi.WaitingRequests{Requests: []loginapi.RequestDetails{}, Omitted: max(0, len(all)-maxWaiting)}
	for _, r := range all[:len(all)-list.Omitted] {
		list.Requests = append(list.Requests, h.listed(r))
	}
	h.WriteJSON(http.StatusOK, "application/json", list)
}
