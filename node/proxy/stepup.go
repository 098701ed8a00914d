package proxy

import (
	"net/url"
	"strings"

	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/page"
	"github.com/iapmesh/iapmesh/node/proxy/gate"
	"github.com/iapmesh/iapmesh/node/signin/stepup"
)

// stepUpsOf returns the step-up sign-ins that would lift the denial d, which may be nil.
func stepUpsOf(d *gate.Denial) []identity.StepUp {
	if d == nil {
		return nil
	}
	return d.StepUps
}

// remedy returns a plain-text explanation of what the user can do about a denial, or "" if there is nothing.
func (x *exchange) remedy(d *gate.Denial) string {
	var texts []string
	switch options := stepUpsOf(d); {
	case len(options) == 0:
	// An OAuth client's tokens are tied to one consent, so it needs a new one.
	case x.req.Caller.Session.Client != "":
		texts = append(texts, stepup.Link(options[0], x.stepUpLink(d)))
	case x.program == nil && fromBrowser(x.in):
		texts = append(texts, "This requires "+stepup.Needs(options[0])+". Open "+x.stepUpLink(d)+
			" and then try again.")
	default:
		texts = append(texts, stepup.Commands(x.in.Host, options))
	}
	if link := x.askLink(d); link != "" {
		texts = append(texts, askText(link))
	}
	return strings.Join(texts, " ")
}

// stepUpLink returns the URL at which the user starts the step-up sign-in that would lift a denial, or "" if
// there is none. The sign-in does not return to the request's URL, which may not be a page.
func (x *exchange) stepUpLink(d *gate.Denial) string {
	options := stepUpsOf(d)
	if len(options) == 0 {
		return ""
	}
	query := url.Values{identity.StepUpParameter: {options[0].String()}}
	if x.program != nil || !fromBrowser(x.in) {
		return x.onSignInHost("sign_in?" + query.Encode())
	}
	query.Set("rd", x.routeHome())
	return "https://" + x.in.Host + ownPrefix + "sign_in?" + query.Encode()
}

func (x *exchange) routeHome() string {
	return (&url.URL{Path: "/" + strings.Trim(x.req.Route.Path, "/")}).EscapedPath()
}

// offerStepUp adds a button to a denial page for the step-up sign-in that would lift the denial.
func (x *exchange) offerStepUp(m *page.Message) {
	options := stepUpsOf(x.denial)
	if len(options) == 0 {
		return
	}

	if onlyReads(x.in.Method) {
		stepup.Offer(m, x.called(), options, func(option identity.StepUp) string {
			return x.signInAgain(url.Values{identity.StepUpParameter: {option.String()}})
		})
		return
	}

	stepup.Offer(m, x.called(), options, func(option identity.StepUp) string {
		query := url.Values{identity.StepUpParameter: {option.String()}, "rd": {x.routeHome()}}
		return ownPrefix + "sign_in?" + query.Encode()
	})
	m.Text[len(m.Text)-1] = "Nothing was sent to the application. Verify your identity in a new tab, then " +
		"come back and reload this tab to resubmit the form."
	m.Button.NewTab = true
	for i := range options[1:] {
		m.Links[i].NewTab = true
	}
}

// pointToStepUp sets Location to the step-up page for an ingress that discards the body of a refusal. The
// status stays 403, because after a 401 some ingresses start a sign-in of their own choosing, which would
// return here in an endless loop.
func (x *exchange) pointToStepUp() {
	options := stepUpsOf(x.denial)
	if x.ingress != authRequest || len(options) == 0 || !navigates(x.in) {
		return
	}
	query := url.Values{"rd": {x.returnAddress()}}
	for _, option := range options {
		query.Add(identity.StepUpParameter, option.String())
	}
	x.w.Header().Set("Location", stepup.PathPage+"?"+query.Encode())
}
