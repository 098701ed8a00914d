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
	"github.com/iapmesh/iapmesh/internal/text/lazy"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/internal/text/units"
	"github.com/iapmesh/iapmesh/node/internal/optional"
	"github.com/iapmesh/iapmesh/node/login/internal/web"
	"github.com/iapmesh/iapmesh/node/page"
	"github.com/iapmesh/iapmesh/node/session"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// The states of an AccessRequest.
const (
	RequestOpen      = "open"
	RequestApproved  = "approved" // and in force
	RequestRefused   = "refused"
	RequestWithdrawn = "withdrawn"
	RequestExpired   = "expired" // nobody has answered in time
	RequestEnded     = "ended"   // it was approved, and its time is over
)

// AnswerApproveFor and a duration are the form's answer that grants less time. The duration is no field of
// its own, because an older proxy would ignore that, and approve the whole time.
const AnswerApproveFor = "approve-for-"

// AccessRequest is a request for a temporary group, as programs get it.
type AccessRequest struct {
	ID           string    `json:"id"`
	Group        string    `json:"group"`
	State        string    `json:"state"`
	Seconds      int64     `json:"duration_seconds"`
	AnsweredBy   string    `json:"answered_by,omitempty"`
	SelfApproved bool      `json:"self_approved,omitempty"`
	Ends         time.Time `json:"ends"` // open: when it expires; otherwise the end of the membership
	URL          string    `json:"url"`  // of its page, for the requester and for approvers

	GrantedSeconds int64  `json:"granted_seconds,omitempty"` // once it is approved
	RefusalReason  string `json:"refusal_reason,omitempty"`
	Approvals      int    `json:"approvals,omitempty"`      // 2 if two people must approve it, or have
	FirstApprover  string `json:"first_approver,omitempty"` // of two; AnsweredBy is the second
	FirstSeconds   int64  `json:"first_approval_seconds,omitempty"`
	// Inactive says why an approved request gives no access. Only the requester learns that they have left the
	// group's requesters: a proxy does not know the groups of others.
	Inactive string `json:"inactive,omitempty"`
}

// Approvers names all who have approved the request.
func (a AccessRequest) Approvers() string {
	switch {
	case a.AnsweredBy == "" || a.State == RequestRefused:
		return a.FirstApprover
	case a.FirstApprover == "":
		return a.AnsweredBy
	}
	return a.FirstApprover + " and " + a.AnsweredBy
}

//go:embed request.html
var requestText string

var requestPage = lazy.Parse(page.Parse, requestText) // never written

// shownRequest is what requestPage shows.
type shownRequest struct {
	RequestDetails
	Duration, Granted         string   // asked for; granted, by the first of two or for less than that
	Grants                    []choice // each value is an answer
	AddsTo, Longest           string   // the end of the membership that it extends, and the group's max
	Asked, Until, WithdrawnBy string
	Applications, Groups      string // those that the group opens, and those of its approvers
	Own, MayEnd, IsFirst      bool   // the user has asked, may end it, has given the first approval
	Back, Again               string // addresses
	// If the user cannot approve yet: how old their second factor may be, and the address at which they give
	// one. Confirm is empty if their provider cannot be asked for it.
	FactorWithin, Confirm string
	// Conflict says why the form of an outdated page changed nothing.
	Conflict string
}

func called(p *iapmeshv1.AccessPerson) string { return cmp.Or(p.GetEmail(), p.GetSubject()) }

func (h *Handler) summary(r *iapmeshv1.AccessRequest) AccessRequest {
	a := AccessRequest{ID: r.Id, Group: r.Group, Seconds: r.Duration.GetSeconds(), AnsweredBy: called(r.Approver),
		SelfApproved: r.SelfApproved, Ends: state.Time(r.EndsAt), URL: h.SignInURL(web.PathRequests+r.Id, nil),
		GrantedSeconds: int64(state.Granted(r) / time.Second), RefusalReason: r.RefusalReason}
	first := r.FirstApproval
	switch now := h.Now(); {
	case state.IsOpen(r, now):
		a.State = RequestOpen

		// The leader's answer to an approval is newer than the view, and that approval counts.
		if proto.Equal(first, h.View.AccessRequest(r.Id).GetFirstApproval()) {
			first = h.View.FirstApproval(r.Id, now)
		}
	case state.IsInForce(r, now):
		a.State, a.Inactive = RequestApproved, h.whyInactive(r)
	case r.State == iapmeshv1.AccessRequestState_ACCESS_REQUEST_STATE_OPEN:
		a.State = RequestExpired
	case r.State == iapmeshv1.AccessRequestState_ACCESS_REQUEST_STATE_REFUSED:
		a.State = RequestRefused
	case r.State == iapmeshv1.AccessRequestState_ACCESS_REQUEST_STATE_WITHDRAWN:
		a.State = RequestWithdrawn
	default:
		a.State = RequestEnded
	}
	a.FirstApprover, a.FirstSeconds = called(first.GetApprover()), first.GetDuration().GetSeconds()
	g := h.View.Config.TemporaryGroups[r.Group]
	if a.State == RequestOpen && g != nil && g.NeedsTwo() || a.State != RequestOpen && first != nil {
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
		Applications: h.opens(r.Group), Again: h.WithReturn(web.PathAccess + r.Group)}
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

// grantChoices are the buttons with which a request is approved, the longest time first.
func grantChoices(asked, longest time.Duration) []choice {
	all := durations(longest, longest)
	for i, c := range all {
		all[i].Value = AnswerApproveFor + c.Value
		if c.Chosen && longest == asked {
			all[i].Value = "approve"
		}
	}
	slices.Reverse(all)
	return all
}

// confirmURL leads through the user's provider, which is to ask for a second factor, and back to a request.
func (h *Handler) confirmURL(id string) string {
	if p := h.View.Config.Providers[h.Who.Provider()]; p == nil || !p.CanReauthenticate() {
		return ""
	}
	return h.StepUpURL(web.Target{Host: h.Host, URI: web.PathRequests + id},
		identity.StepUp{Fresh: true, MFA: true})
}

// Waiting lists the requests that wait for the user, for the portal.
func (h *Handler) Waiting() (all []PortalEntry) {
	for _, r := range h.toAnswer() {
		a := h.summary(r)
		all = append(all, PortalEntry{AccessRequest: a, Who: called(r.Requester),
			Duration: phrase.Duration(r.Duration.AsDuration()), Asked: h.When(state.Time(r.AskedAt)),
			FirstDuration: phrase.Duration(time.Duration(a.FirstSeconds) * time.Second)})
	}
	return all
}

// PortalEntry is a line of the portal.
type PortalEntry struct {
	AccessRequest
	Who, Duration, Asked string
	FirstDuration        string // what the first of two approvers has granted
}

// accessRequest shows a request to those who may read it, and handles their forms.
func (h *Handler) accessRequest(id string) error {
	r := h.readable(id)
	switch {
	case r == nil: // the same words whether it exists or not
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
			s.NeedsFactor && page.Wanted(h.HTTP) { // the factor got too old while the page was open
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
		if s.Own && s.State == RequestApproved && s.Inactive == "" && h.Aim.Host != "" {
			// Not a redirect: browsers block one that follows a form to another host. And within this second,
			// the node that serves the application has the membership, too.
			s.Back = h.Aim.Address(h.Port)
			h.Writer.Header().Set("Refresh", "1; url="+s.Back)
		}
		requestPage().Write(h.Writer, http.StatusOK, codeAccess, s, "'self'")
	}
	return nil
}

// answerRequest has the leader change a request. The leader checks who may.
func (h *Handler) answerRequest(id, answer string) (*iapmeshv1.AccessRequest, error) {
	ctx, token := h.withSource(), session.ReadCookie(h.HTTP)
	detailed, can := h.leader.(optional.DetailedAnswers)
	if can && answer == "refuse" {
		return detailed.RefuseBecause(ctx, token, id, h.Form("reason"))
	}
	if text, found := strings.CutPrefix(answer, AnswerApproveFor); can && found {
		d, err := units.Duration(text)
		if err != nil {
			return nil, err
		}
		return detailed.ApproveFor(ctx, token, id, d)
	}
	switch answer {
	case "approve":
		return h.leader.Approve(ctx, token, id)
	case "refuse":
		return h.leader.Refuse(ctx, token, id)
	case "withdraw":
		return h.leader.Withdraw(ctx, token, id)
	}
	return nil, fault.New(fault.Invalid, "the answer must be approve, refuse or withdraw")
}

// changed answers a form.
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

// inDoubt reports whether a change may be committed although its call has failed.
func inDoubt(err error) bool {
	return fault.Is(err, fault.Unavailable) || fault.Is(err, fault.Internal)
}

// whyNotChanged is a sentence for the user.
func whyNotChanged(err error) string {
	if inDoubt(err) {
		return "The change was not confirmed, but may still take effect. Check again in a minute before you retry."
	}
	text := cmp.Or(err.Error(), "it was refused")
	return strings.ToUpper(text[:1]) + text[1:] + "."
}

const pathWaitScript = web.Prefix + "wait.js"

// waitScript loads the page of an open request again when there is news. A page that reloads itself all the
// time could not be used with a keyboard or a screen reader.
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
	_, _ = io.WriteString(w, waitScript) // it fails only if the client has disconnected
}
