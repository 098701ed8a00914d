package proxy

import (
	"net/url"
	"strings"

	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/node/internal/gate"
	"github.com/iapmesh/iapmesh/node/internal/stepup"
	"github.com/iapmesh/iapmesh/node/page"
)

// stepUpsOf are the ways in which a new sign-in would lift a denial, which may be nil.
func stepUpsOf(d *gate.Denial) []identity.StepUp {
	if d == nil {
		return nil
	}
	return d.StepUps
}

// remedy tells the user of a program what they can do about a denial; empty if they can do nothing.
func (x *exchange) remedy(d *gate.Denial) string {
	var texts []string
	switch ways := stepUpsOf(d); {
	case len(ways) == 0:
	case x.req.Caller.Session.Client != "": // its tokens are of one consent, and need a new one
		texts = append(texts, stepup.Link(ways[0], x.stepUpLink(d)))
	case x.program == nil && fromBrowser(x.in):
		texts = append(texts, "This requires "+stepup.Needs(ways[0])+". Open "+x.stepUpLink(d)+
			" and then try again.")
	default:
		texts = append(texts, stepup.Commands(x.in.Host, ways))
	}
	if link := x.askLink(d); link != "" {
		texts = append(texts, askText(link))
	}
	return strings.Join(texts, " ")
}

// stepUpLink is where the user of a program begins the sign-in that would lift a denial; empty if none would.
// It does not lead to the address of the request, which may be no page.
func (x *exchange) stepUpLink(d *gate.Denial) string {
	ways := stepUpsOf(d)
	if len(ways) == 0 {
		return ""
	}
	query := url.Values{identity.StepUpParameter: {ways[0].String()}}
	if x.program != nil || !fromBrowser(x.in) {
		return x.onSignInHost("sign_in?" + query.Encode())
	}
	query.Set("rd", x.routeHome())
	return "https://" + x.in.Host + ownPrefix + "sign_in?" + query.Encode()
}

func (x *exchange) routeHome() string {
	return (&url.URL{Path: "/" + strings.Trim(x.req.Route.Path, "/")}).EscapedPath()
}

// offerStepUp adds to the page of a denial the button for the sign-in that would lift it.
func (x *exchange) offerStepUp(m *page.Message) {
	ways := stepUpsOf(x.denial)
	if len(ways) == 0 {
		return
	}
	if onlyReads(x.in.Method) {
		stepup.Offer(m, x.called(), ways, func(way identity.StepUp) string {
			return x.signInAgain(url.Values{identity.StepUpParameter: {way.String()}})
		})
		return
	}
	stepup.Offer(m, x.called(), ways, func(way identity.StepUp) string {
		query := url.Values{identity.StepUpParameter: {way.String()}, "rd": {x.routeHome()}}
		return ownPrefix + "sign_in?" + query.Encode()
	})
	m.Text[len(m.Text)-1] = "Nothing was sent to the application. Verify your identity in a new tab, then " +
		"come back and reload this tab to resubmit the form."
	m.Button.NewTab = true
	for i := range ways[1:] {
		m.Links[i].NewTab = true
	}
}

// pointToStepUp names the page with the button to an ingress that drops the page of a refusal. The status
// stays 403: after a 401, some ingresses lead to a sign-in of their own choice, which would come back here
// for ever.
func (x *exchange) pointToStepUp() {
	ways := stepUpsOf(x.denial)
	if x.ingress != authRequest || len(ways) == 0 || !navigates(x.in) {
		return
	}
	query := url.Values{"rd": {x.returnAddress()}}
	for _, way := range ways {
		query.Add(identity.StepUpParameter, way.String())
	}
	x.w.Header().Set("Location", stepup.PathPage+"?"+query.Encode())
}
