package accessrequest

import (
	"cmp"
	_ "embed"
	"io"
	"net/http"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/page"
	"github.com/iapmesh/iapmesh/internal/text/lazy"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/internal/text/units"
	"github.com/iapmesh/iapmesh/node/signin/login/internal/web"
	"github.com/iapmesh/iapmesh/node/signin/login/loginapi"
	"github.com/iapmesh/iapmesh/node/signin/session"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

//go:embed request.html
var requestText string

var requestPage = lazy.Parse(page.Parse, requestText) // read-only

// shownRequest is the template data for requestPage.
type shownRequest struct {
	loginapi.RequestDetails
	// Duration is the requested time. Granted is set if less time was granted, or after the first of two
	// approvals.
	Duration, Granted string
	Grants            []choice // approval buttons; each value is a form answer
	// AddsTo is the expiry of the membership being extended. Longest is the group's maximum duration.
	AddsTo, Longest           string
	Asked, Until, WithdrawnBy string
	// Applications lists what the group grants access to. Groups lists the groups of its approvers.
	Applications, Groups string
	// Own, MayEnd and IsFirst report whether the user is the requester, may end the request, and gave the first
	// approval.
	Own, MayEnd, IsFirst bool
	// Back is the URL of the application to return to. Again is the URL of the form for a new request.
	Back, Again string
	// FactorWithin and Confirm are set if the user must complete MFA before approving. FactorWithin is the
	// maximum age of the MFA, and Confirm is the step-up URL. Confirm is empty if the provider does not support
	// step-up.
	FactorWithin, Confirm string
	// Conflict explains why a form submitted from a stale page had no effect.
	Conflict string
}

func called(p *iapmeshv1.AccessPerson) string { return cmp.Or(p.GetEmail(), p.GetSubject()) }

func (h *Handler) summary(r *iapmeshv1.AccessRequest) loginapi.AccessRequest {
	a := loginapi.AccessRequest{ID: r.Id, Group: r.Group, Seconds: r.Duration.GetSeconds(),
		AnsweredBy:   called(r.Approver),
		SelfApproved: r.SelfApproved, Ends: state.Time(r.EndsAt), URL: h.SignInURL(web.PathRequests+r.Id, nil),
		GrantedSeconds: int64(state.Granted(r) / time.Second), RefusalReason: r.RefusalReason}

	first := r.FirstApproval
	switch now := h.Now(); {
	case state.IsOpen(r, now):
		a.State = loginapi.RequestOpen

		// Take the first approval from the view, unless r has a different one. In that case r is the leader's
		// response to an approval, and is newer than the view.
		if proto.Equal(first, h.View.AccessRequest(r.Id).GetFirstApproval()) {
			first = h.View.FirstApproval(r.Id, now)
		}
	case state.IsInForce(r, now):
		a.State, a.Inactive = loginapi.RequestApproved, h.whyInactive(r)
	case r.State == iapmeshv1.AccessRequestState_ACCESS_REQUEST_STATE_OPEN:
		a.State = loginapi.RequestExpired
	case r.State == iapmeshv1.AccessRequestState_ACCESS_REQUEST_STATE_REFUSED:
		a.State = loginapi.RequestRefused
	case r.State == iapmeshv1.AccessRequestState_ACCESS_REQUEST_STATE_WITHDRAWN:
		a.State = loginapi.RequestWithdrawn
	default:
		a.State = loginapi.RequestEnded
	}

	a.FirstApprover, a.FirstSeconds = called(first.GetApprover()), first.GetDuration().GetSeconds()
	g := h.View.Config.TemporaryGroups[r.Group]
	if a.State == loginapi.RequestOpen && g != nil && g.NeedsTwo() ||
		a.State != loginapi.RequestOpen && first != nil {
		a.Approvals = 2
	}
	return a
}

func (h *Handler) whyInactive(r *iapmeshv1.AccessRequest) string {
	if r.Requester.GetSubject() != h.Who.Subject {
		return h.View.WhyInactive(r)
	}
	return h.View.WhyInactive(r, h.Who)
}

func (h *Handler) show(r *iapmeshv1.AccessRequest) shownRequest {
	s := shownRequest{RequestDetails: h.details(r), Duration: phrase.Duration(r.Duration.AsDuration()),
		Asked: h.When(state.Time(r.AskedAt)), Until: h.When(state.Time(r.EndsAt)), WithdrawnBy: r.WithdrawnBy,
		Own: r.Requester.GetSubject() == h.Who.Subject, MayEnd: h.View.MayEnd(&h.Who, r),
		Again: h.WithReturn(web.PathAccess + r.Group)}
	if len(s.Opens) == 0 {
		s.Applications = Offer{Opens: h.opens(h.Request, r.Group)}.OpensText()
	}
	if r.Granted != nil {
		s.Granted = phrase.Duration(r.Granted.AsDuration())
	}

	g := h.View.Config.TemporaryGroups[r.Group]
	if g == nil {
		return s
	}

	s.Groups, s.IsFirst = strings.Join(g.Approvers, ", "), h.waitsForAnother(r)
	if !s.Extends.IsZero() {
		s.AddsTo, s.Longest = h.When(s.Extends), phrase.Duration(time.Duration(g.Max))
	}
	if s.NeedsFactor {
		s.FactorWithin, s.Confirm = phrase.Duration(time.Duration(g.ApproverMFA)), h.confirmURL(r.Id)
	}

	longest := min(r.Duration.AsDuration(), time.Duration(g.Max))
	if first := h.View.FirstApproval(r.Id, h.Now()); first != nil {
		longest = min(longest, first.Duration.AsDuration())
		s.Granted = phrase.Duration(first.Duration.AsDuration())
	}
	s.Grants = grantChoices(r.Duration.AsDuration(), longest)
	return s
}

// grantChoices returns the approval buttons for a request, longest duration first.
func grantChoices(asked, longest time.Duration) []choice {
	all := durations(longest, longest)
	for i, c := range all {
		all[i].Value = loginapi.AnswerApproveFor + c.Value
		if c.Chosen && longest == asked {
			all[i].Value = "approve"
		}
	}
	slices.Reverse(all)
	return all
}

// confirmURL returns a URL that makes the user's provider prompt for MFA and then returns to the request's
// page. It returns "" if the provider cannot reauthenticate users.
func (h *Handler) confirmURL(id string) string {
	if p := h.View.Config.Providers[h.Who.Provider()]; p == nil || !p.CanReauthenticate() {
		return ""
	}
	return h.StepUpURL(web.Target{Host: h.Host, URI: web.PathRequests + id},
		identity.StepUp{Fresh: true, MFA: true})
}

// Waiting returns the portal entries for the requests that await the user's decision.
func (h *Handler) Waiting() (all []PortalEntry) {
	for _, r := range h.toAnswer() {
		a := h.summary(r)
		all = append(all, PortalEntry{AccessRequest: a, Who: called(r.Requester),
			Duration: phrase.Duration(r.Duration.AsDuration()), Asked: h.When(state.Time(r.AskedAt)),
			FirstDuration: phrase.Duration(time.Duration(a.FirstSeconds) * time.Second)})
	}
	return all
}

// Endable is a portal entry for access that an approver can still end.
type Endable struct {
	URL, Who, Group string
	Until           string // empty while the request waits for a second approver
}

// Endable lists other users' memberships in the groups that the user approves, and the requests to which the
// user has given the first of two approvals. An extended membership is listed once.
func (h *Handler) Endable() (all []Endable) {
	if h.leader == nil {
		return nil
	}

	now := h.Now()
	for _, r := range h.View.AccessRequests() {
		if r.Requester.GetSubject() == h.Who.Subject || !h.View.MayEnd(&h.Who, r) {
			continue
		}
		outlasts := func(other *iapmeshv1.AccessRequest) bool {
			return other.Group == r.Group && state.IsInForce(other, now) &&
				state.Time(other.EndsAt).After(state.Time(r.EndsAt))
		}

		e := Endable{URL: web.PathRequests + r.Id, Who: called(r.Requester), Group: r.Group}
		switch own := h.View.AccessRequestsOf(r.Requester.GetSubject()); {
		case state.IsOpen(r, now) && h.waitsForAnother(r):
			all = append(all, e)
		case state.IsInForce(r, now) && !slices.ContainsFunc(own, outlasts):
			e.Until = h.When(state.Time(r.EndsAt))
			all = append(all, e)
		}
	}
	return all
}

// PortalEntry is a pending access request as listed in the portal.
type PortalEntry struct {
	loginapi.AccessRequest
	Who, Duration, Asked string
	FirstDuration        string // duration granted by the first of two approvers
}

// accessRequest shows a request to users who may read it, and handles the forms on its page.
func (h *Handler) accessRequest(id string) error {
	r := h.readable(id)
	switch {
	case r == nil: // do not reveal whether the request exists
		return web.Failure{Kind: fault.NotFound, Code: codeAccess, Title: "There is no such request for you",
			Text: "A request is visible to its requester and the group's approvers until a day after it ends. " +
				"Emergency access is also visible to everyone who can request the group. Administrators can find " +
				"requests in the console. You are signed in as " + cmp.Or(h.Who.Email, h.Who.Subject) + ".",
			Links: h.PortalLink(), OtherAccount: true}
	case h.HTTP.Method == http.MethodPost && !h.View.MayEnd(&h.Who, r):
		return h.changed(nil, fault.New(fault.Denied, "you may only read this request: its requester, an "+
			"approver or an administrator can end the access"))
	case h.HTTP.Method == http.MethodPost:
		answer := h.Form("answer")
		after, err := h.answerRequest(r.Id, answer)
		if s := h.show(r); fault.Is(err, fault.Denied) && strings.HasPrefix(answer, "approve") &&
			s.NeedsFactor && page.Wanted(h.HTTP) { // the MFA became too old while the page was open
			requestPage().Write(h.Writer, http.StatusForbidden, codeAccess, s, "'self'")
			return nil
		}

		if fault.Is(err, fault.Conflict) && !state.IsOpen(r, h.Now()) && page.Wanted(h.HTTP) {
			s := h.show(r)
			s.Conflict = whyNotChanged(err)
			requestPage().Write(h.Writer, http.StatusConflict, codeAccess, s, "'self'")
			return nil
		}
		return h.changed(after, err)
	case !page.Wanted(h.HTTP):
		h.WriteJSON(http.StatusOK, "application/json", h.details(r))
	default:
		s := h.show(r)
		if s.Own && s.State == loginapi.RequestApproved && s.Inactive == "" && h.Aim.Host != "" {
			// Use a refresh, because browsers block a redirect to another host after a form submission. The
			// one-second delay also lets the membership reach the node that serves the application.
			s.Back = h.Aim.Address(h.Port)
			h.Writer.Header().Set("Refresh", "1; url="+s.Back)
		}
		requestPage().Write(h.Writer, http.StatusOK, codeAccess, s, "'self'")
	}
	return nil
}

// answerRequest asks the leader to approve, refuse or withdraw a request. The leader authorizes the change.
func (h *Handler) answerRequest(id, answer string) (*iapmeshv1.AccessRequest, error) {
	ctx, token := h.withSource(), session.ReadCookie(h.HTTP)
	if text, found := strings.CutPrefix(answer, loginapi.AnswerApproveFor); found {
		d, err := units.Duration(text)
		if err != nil {
			return nil, err
		}
		return h.leader.ApproveFor(ctx, token, id, d)
	}

	switch answer {
	case "approve":
		return h.leader.Approve(ctx, token, id)
	case "refuse":
		return h.leader.Refuse(ctx, token, id, h.Form("reason"))
	case "withdraw":
		return h.leader.Withdraw(ctx, token, id)
	}
	return nil, fault.New(fault.Invalid, "the answer must be approve, refuse or withdraw")
}

// changed responds to a form submission with the updated request, or returns a failure for err.
func (h *Handler) changed(r *iapmeshv1.AccessRequest, err error) error {
	switch {
	case err != nil:
		title := "The action failed"
		if inDoubt(err) {
			title = "The action could not be confirmed"
		}
		return web.Failure{Kind: fault.KindOf(err), Code: codeAccess, Title: title, Err: err,
			Text:  whyNotChanged(err),
			Links: []page.Link{{Text: "Go back", URL: h.WithReturn(h.HTTP.URL.EscapedPath())}}}
	case page.Wanted(h.HTTP):
		h.Redirect(codeAccess, h.WithReturn(web.PathRequests+r.Id))
	default:
		h.WriteJSON(http.StatusOK, "application/json", h.summary(r))
	}
	return nil
}

// inDoubt reports whether a change may have been committed even though the call failed.
func inDoubt(err error) bool {
	return fault.Is(err, fault.Unavailable) || fault.Is(err, fault.Internal)
}

// whyNotChanged formats err as a sentence for the user.
func whyNotChanged(err error) string {
	if inDoubt(err) {
		return "The change was not confirmed, but may still take effect. Check again in a minute before you retry."
	}
	text := cmp.Or(err.Error(), "it was refused")
	return strings.ToUpper(text[:1]) + text[1:] + "."
}

const pathWaitScript = web.Prefix + "wait.js"

// waitScript reloads an open request's page only when the request changes. A page that reloaded constantly
// would be unusable with a keyboard or screen reader.
const waitScript = `const stillOpen = async () => {
  const {live, first = ""} = document.querySelector("[data-live]").dataset
  const answer = await fetch(live)
  if (!answer.ok) return answer.status >= 500
  const {state, first_approver = ""} = await answer.json()
  return state == "open" && first_approver == first
}
const wait = () => setTimeout(async () => await stillOpen().catch(() => true) ? wait() : location.reload(), 1000)
wait()
`

func writeWaitScript(w http.ResponseWriter) {
	w.Header().Set("Content-Type", "text/javascript; charset=utf-8")
	w.Header().Set("X-Content-Type-Options", "nosniff")
	_, _ = io.WriteString(w, waitScript) // fails only if the client has disconnected
}
