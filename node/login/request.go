package login

import (
	"cmp"
	_ "embed"
	"io"
	"net/http"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/phrase"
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
}

//go:embed request.html
var requestText string

var requestPage = page.Parse(requestText) // never written

// shownRequest is what requestPage shows.
type shownRequest struct {
	AccessRequest
	Requester                     *iapmeshv1.AccessPerson
	Who, Reason, Duration         string
	Asked, Until, WithdrawnBy     string
	Description, Opens, Approvers string
	Own, MayAnswer                bool
	Back, Again                   string // addresses
	// If the user cannot approve yet: how old their second factor may be, and the address at which they give
	// one. Confirm is empty if their provider cannot be asked for it.
	FactorWithin, Confirm string
}

func called(p *iapmeshv1.AccessPerson) string { return cmp.Or(p.GetEmail(), p.GetSubject()) }

func (v *visit) summary(r *iapmeshv1.AccessRequest) AccessRequest {
	a := AccessRequest{ID: r.Id, Group: r.Group, Seconds: r.Duration.GetSeconds(), AnsweredBy: called(r.Approver),
		SelfApproved: r.SelfApproved, Ends: state.Time(r.EndsAt), URL: v.signInURL(PathRequests+r.Id, nil)}
	switch now := v.cfg.Now(); {
	case state.IsOpen(r, now):
		a.State = RequestOpen
	case state.IsInForce(r, now):
		a.State = RequestApproved
	case r.State == iapmeshv1.AccessRequestState_ACCESS_REQUEST_STATE_OPEN:
		a.State = RequestExpired
	case r.State == iapmeshv1.AccessRequestState_ACCESS_REQUEST_STATE_REFUSED:
		a.State = RequestRefused
	case r.State == iapmeshv1.AccessRequestState_ACCESS_REQUEST_STATE_WITHDRAWN:
		a.State = RequestWithdrawn
	default:
		a.State = RequestEnded
	}
	return a
}

func (v *visit) show(r *iapmeshv1.AccessRequest) shownRequest {
	s := shownRequest{AccessRequest: v.summary(r), Requester: r.Requester, Who: called(r.Requester),
		Reason: r.Reason, Duration: phrase.Duration(r.Duration.AsDuration()), Asked: v.when(state.Time(r.AskedAt)),
		Until: v.when(state.Time(r.EndsAt)), WithdrawnBy: r.WithdrawnBy, Opens: v.opens(r.Group),
		Own: r.Requester.GetSubject() == v.who.Subject, MayAnswer: v.view.MayAnswer(&v.who, r),
		Again: v.withReturn(PathAccess + r.Group)}
	if g := v.view.Config.TemporaryGroups[r.Group]; g != nil {
		s.Description, s.Approvers = g.Description, strings.Join(g.Approvers, ", ")
		if s.MayAnswer && s.State == RequestOpen && g.NeedsFactor(&v.who, v.cfg.Now()) {
			s.FactorWithin, s.Confirm = phrase.Duration(time.Duration(g.ApproverMFA)), v.confirmURL(r.Id)
		}
	}
	return s
}

// confirmURL leads through the user's provider, which is to ask for a second factor, and back to a request.
func (v *visit) confirmURL(id string) string {
	if p := v.view.Config.Providers[v.who.Provider()]; p == nil || !p.CanReauthenticate() {
		return ""
	}
	return v.stepUpURL(target{v.host, PathRequests + id}, identity.StepUp{Fresh: true, MFA: true})
}

// when writes a time for a page, which shows it in the reader's zone.
func (v *visit) when(t time.Time) string {
	d, text := t.Sub(v.cfg.Now()), page.Time(t, t.UTC().Format("2 Jan 15:04 UTC"))
	switch {
	case d > 0:
		return text + " (in " + phrase.About(d) + ")"
	case d > -time.Minute:
		return text + " (just now)"
	}
	return text + " (" + phrase.Count(phrase.Rounded(-d)) + " ago)"
}

// waiting lists the requests that the user may answer, the newest first.
func (v *visit) waiting() (all []shownRequest) {
	for _, r := range v.view.AccessRequests() {
		if state.IsOpen(r, v.cfg.Now()) && v.view.MayAnswer(&v.who, r) {
			all = append(all, v.show(r))
		}
	}
	return all
}

// accessRequest shows a request to its requester and to approvers, and handles their forms.
func (v *visit) accessRequest(id string) {
	r := v.view.AccessRequest(id)
	switch {
	case r == nil || r.Requester.GetSubject() != v.who.Subject && !v.view.Config.MayApprove(&v.who, r.Group):
		v.fail(failure{kind: fault.NotFound, code: codeAccess, title: "There is no such request for you",
			text: "Only its requester and the approvers see a request, until a day after its end. You are signed " +
				"in as " + cmp.Or(v.who.Email, v.who.Subject) + ".", links: v.portalLink(), who: true})
	case v.r.Method == http.MethodPost:
		answer := v.form("answer")
		after, err := v.answerRequest(id, answer)
		if s := v.show(r); fault.Is(err, fault.Denied) && answer == "approve" && s.FactorWithin != "" &&
			page.Wanted(v.r) { // the factor got too old while the page was open
			requestPage.Write(v.w, http.StatusForbidden, codeAccess, s, "'self'")
			return
		}
		v.changed(after, err)
	case !page.Wanted(v.r):
		v.writeJSON(http.StatusOK, "application/json", v.summary(r))
	default:
		s := v.show(r)
		if s.Own && s.State == RequestApproved && v.aim.Host != "" {
			// Not a redirect: browsers block one that follows a form to another host. And within this second,
			// the node that serves the application has the membership, too.
			s.Back = v.aim.address(v.port)
			v.w.Header().Set("Refresh", "1; url="+s.Back)
		}
		requestPage.Write(v.w, http.StatusOK, codeAccess, s, "'self'")
	}
}

// answerRequest has the leader change a request. The leader checks who may.
func (v *visit) answerRequest(id, answer string) (*iapmeshv1.AccessRequest, error) {
	switch ctx, token := v.r.Context(), session.ReadCookie(v.r); answer {
	case "approve":
		return v.cfg.Requests.Approve(ctx, token, id)
	case "refuse":
		return v.cfg.Requests.Refuse(ctx, token, id)
	case "withdraw":
		return v.cfg.Requests.Withdraw(ctx, token, id)
	}
	return nil, fault.New(fault.Invalid, "the answer must be approve, refuse or withdraw")
}

// changed answers a form.
func (v *visit) changed(r *iapmeshv1.AccessRequest, err error) {
	switch {
	case err != nil:
		v.fail(failure{kind: fault.KindOf(err), code: codeAccess, title: "This did not work", err: err,
			text: whyNotChanged(err), links: []page.Link{{Text: "Go back", URL: v.withReturn(v.r.URL.EscapedPath())}}})
	case page.Wanted(v.r):
		v.redirect(codeAccess, v.withReturn(PathRequests+r.Id))
	default:
		v.writeJSON(http.StatusOK, "application/json", v.summary(r))
	}
}

// whyNotChanged is a sentence for the user.
func whyNotChanged(err error) string {
	if fault.Is(err, fault.Unavailable) || fault.Is(err, fault.Internal) {
		return "Requests cannot be changed at the moment. Try again in a minute."
	}
	text := cmp.Or(err.Error(), "it was refused")
	return strings.ToUpper(text[:1]) + text[1:] + "."
}

const pathWaitScript = Prefix + "wait.js"

// waitScript loads the page of an open request again when there is news. A page that reloads itself all the
// time could not be used with a keyboard or a screen reader.
const waitScript = `const stillOpen = async () => {
  const answer = await fetch(document.querySelector("[data-live]").dataset.live)
  return answer.status >= 500 || answer.ok && (await answer.json()).state == "open"
}
const wait = () => setTimeout(async () => await stillOpen().catch(() => true) ? wait() : location.reload(), 1000)
wait()
`

func writeWaitScript(w http.ResponseWriter) {
	w.Header().Set("Content-Type", "text/javascript; charset=utf-8")
	w.Header().Set("X-Content-Type-Options", "nosniff")
	_, _ = io.WriteString(w, waitScript) // it fails only if the client has disconnected
}
