package mcpauth

import (
	"cmp"
	"crypto/rand"
	"net/http"
	"net/url"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/page"
	"github.com/iapmesh/iapmesh/internal/text/lazy"
	"github.com/iapmesh/iapmesh/node/signin/login/internal/portal"
	"github.com/iapmesh/iapmesh/node/signin/login/internal/web"
	"github.com/iapmesh/iapmesh/node/signin/oauth"
	"github.com/iapmesh/iapmesh/node/signin/session"
	"github.com/iapmesh/iapmesh/node/signin/signins"
	"github.com/iapmesh/iapmesh/node/signin/stepup"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// An MCP client reuses the sign-in of the user's browser for one route (docs/decisions/0060):
//
//	tickets.example.com   /.iapmesh/oauth/authorize        validates the request, 302 →
//	auth.example.com      /.iapmesh/oauth/consent/tickets  signs in and asks for consent, 303 with a code →
//	the client
//	tickets.example.com   /.iapmesh/oauth/token            asks the leader, issues an access token (grant.go)
//
// The consent page is on the sign-in host so that an application's scripts cannot click its button.

// question is the template data for consentPage.
type question struct {
	User, Route, Host string
	// Name is the client's name according to its metadata document, if any. Publisher is the document's host.
	Name, Publisher string
	Receiver        string // the host that receives the code
	Local           bool
	OtherAccount    string
	// Ends is when the consent expires. Clients is the path of the page where the user can revoke it.
	Ends, Clients string
	Device        string // the managed device that the client will act as
	// Needs describes what the server requires beyond this sign-in. StepUp is the URL at which the user can
	// provide it, or empty if they cannot.
	Needs, StepUp string
}

// consentPage asks the user to authorize an MCP client. Its form has no action, so it posts to the page's own
// URL.
var consentPage = lazy.Parse(page.Parse, `{{define "title"}}Allow access to {{.Route}}{{end}}
{{define "body"}}<h1>Allow access to {{.Route}}?</h1>
<p>{{if .Publisher}}A client that <strong>{{.Publisher}}</strong> calls “<bdi>{{.Name}}</bdi>”{{else}}An MCP client{{end}} wants to use the tools of {{.Route}} ({{.Host}}) as <strong>{{.User}}</strong>.</p>
<p>If you allow it, access goes to <strong>{{.Receiver}}</strong>.</p>
{{if .Local}}<p class="note urgent">That is a program on this computer. Any local program can make this request, under any name.</p>{{end}}
{{with .Device}}<p>The client is treated as the managed device <strong>{{.}}</strong>.</p>{{end}}
{{if .StepUp}}<p class="note urgent">{{.Route}} requires {{.Needs}}. First: <a href="{{.StepUp}}">`+stepup.Confirm+`</a></p>
{{else if .Needs}}<p class="note urgent">{{.Route}} requires {{.Needs}}, and this client does not run on your device. It will be refused.</p>{{end}}
<p>Access ends {{.Ends}} at the latest. It ends earlier if you sign out, or <a href="{{.Clients}}">disconnect the client</a>.</p>
<p>Continue only if you have just connected this client yourself. If someone sent you to this page, click Deny.</p>
<form method="post"><button name="answer" value="allow">Allow</button> <button name="answer" value="deny" class="quiet">Deny</button></form>
<nav aria-label="Next steps"><a href="{{.OtherAccount}}">Use another account</a></nav>{{end}}`) // read-only

// authorization parses the authorization request of an MCP client.
func (h *handler) authorization() (*oauth.Request, error) {
	req, err := oauth.ParseRequest(h.View.Config, h.Host, h.HTTP.URL.Query())
	if err == nil && h.Host != req.Host && h.Host != h.Settings.SignInHost {
		err = fault.New(fault.Invalid, "its parameter resource names another host")
	}
	if err != nil {
		return nil, h.refuseClient(err)
	}
	return req, nil
}

// refuseClient returns the failure for a refused client. The page contains no text supplied by the client.
// The audit record contains the client ID and redirect URI, which an administrator needs to allow the client.
func (h *handler) refuseClient(err error) error {
	query := h.HTTP.URL.Query()
	f := web.Failure{Kind: fault.KindOf(err), Code: "mcp_refused", Title: "This MCP client cannot be connected",
		Text: "Reason: " + err.Error() + ".",
		Err: fault.New(fault.KindOf(err), "MCP client %.200q with redirect URI %.200q: %w", query.Get("client_id"),
			query.Get("redirect_uri"), err)}
	if f.Kind == fault.Unavailable {
		f.Text = "Its metadata document cannot be fetched. Try again in a minute."
	}
	return f
}

// consent serves the page on which the user allows or denies an MCP client, and handles its form.
func (h *handler) consent() error {
	answered := h.HTTP.Method == http.MethodPost
	if answered && !h.SameOrigin() {
		return web.Failure{Kind: fault.Denied, Code: "cross_site", Title: "This form came from another site",
			Text: "Connect your MCP client again, and use the form on the page that it opens."}
	}

	req, err := h.authorization()
	if err != nil {
		return err
	}
	if req.Refusal != nil {
		h.RecordFailure(web.Failure{Status: http.StatusBadRequest, Err: req.Refusal})
		h.Redirect("mcp_refused", req.Refused(h.Port, req.Refusal))
		return nil
	}

	thisPage := web.Target{Host: h.Settings.SignInHost,
		URI: web.PathConsent + req.Route.Name + "?" + req.Query().Encode()}
	if h.Host != thisPage.Host {
		h.Redirect("sign_in", thisPage.URL(h.Port))
		return nil
	}

	s, err := h.OwnSession(thisPage)
	if err != nil {
		return err
	}

	id, key := session.ReadRenewal(h.HTTP)
	needsSignIn := s == nil || !req.Route.Takes(s.Identity.Provider()) || h.NeedsGroups(h.View, s, req.Host) ||
		h.MustCheck(s)
	switch {
	// Show a link instead of redirecting, because browsers block a form submission that is redirected to an
	// identity provider.
	case answered && (needsSignIn || id != s.ID):
		return web.Failure{Kind: fault.Unauthenticated, Title: "Your session has ended",
			Text: "The client did not get access.", Links: []page.Link{{Text: "Sign in again",
				URL: thisPage.URL(h.Port)}}}
	case needsSignIn:
		return h.BeginSignIn(h.Request, thisPage, false)
	case id != s.ID: // the browser lacks the sign-in's key, so a new sign-in is needed
		return h.BeginSignIn(h.Request, thisPage, true)
	default:
		h.Who, h.Aim = s.Identity, web.Target{Host: req.Host}
		// Verify the client only after sign-in, so that unauthenticated requests cannot make nodes fetch URLs.
		name, err := req.Verify(h.HTTP.Context(), h.cfg.Documents)
		switch {
		case err != nil:
			return h.refuseClient(err)
		case answered:
			return h.answerClient(req, s, key, thisPage)
		default:
			return h.askUser(req, s, name, thisPage, h.consentEnds(s, key))
		}
	}
}

func (h *handler) askUser(
	req *oauth.Request, s *session.Session, name string, thisPage web.Target, ends time.Time,
) error {
	to, err := url.Parse(req.RedirectURI)
	if err != nil {
		return fault.Wrap(fault.Internal, err) // the URI was already validated
	}

	q := question{User: cmp.Or(h.Who.Email, h.Who.Subject), Route: req.Route.Called(), Host: req.Host,
		Name: name, Receiver: to.Host, Local: req.Local(), Ends: h.When(ends), Clients: web.PathClients,
		OtherAccount: h.SignInURL(web.PathSignIn, url.Values{"rd": {thisPage.URI}, "account": {web.AccountOther}})}
	if to.Scheme != "http" && to.Scheme != "https" {
		q.Receiver = to.Scheme + "://" + to.Host
	}
	if document, err := url.Parse(req.ID); err == nil {
		q.Publisher = document.Host
	}
	q.Device = deviceFor(h.View, req, s).Name()
	h.offerStepUp(&q, req, s, thisPage)

	// Allow entire schemes as form targets, because the client may redirect further and a
	// Content-Security-Policy cannot name [::1].
	consentPage().Write(h.Writer, http.StatusOK, "mcp_consent", q, "https:", "http:", to.Scheme+":")
	return nil
}

// deviceFor returns the device to include in a client's tokens, or nil. Hosted clients never get a device.
func deviceFor(view *state.View, req *oauth.Request, s *session.Session) *identity.Device {
	if !req.Local() || !view.Config.Policy.Demands(req.Route.Name).Device {
		return nil
	}
	return s.Identity.Device
}

// offerStepUp adds a notice to the consent page if the server would refuse the client with this sign-in, and
// a step-up link if a step-up would help.
func (h *handler) offerStepUp(q *question, req *oauth.Request, s *session.Session, thisPage web.Target) {
	at := web.Target{Host: req.Host, URI: "/" + strings.Trim(req.Route.Path, "/")}
	client := *s
	client.Identity.Device = deviceFor(h.View, req, s)

	for _, option := range portal.RequiredStepUps(h.Request, req.Route, at, &client) {
		q.Needs = stepup.Needs(option)
		if req.Local() || len(option.Devices) == 0 {
			q.StepUp = h.StepUpURL(thisPage, option)
			return
		}
	}
}

// answerClient records the user's decision, and redirects the browser to the client with a code or an error.
func (h *handler) answerClient(req *oauth.Request, s *session.Session, key string, thisPage web.Target) error {
	claims := &iapmeshv1.GrantToken{SessionId: s.ID, GrantId: rand.Text(), Host: req.Host, Route: req.Route.Name,
		ClientId: req.ID, RedirectUri: req.RedirectURI, Challenge: req.Challenge}
	if deviceFor(h.View, req, s) != nil {
		claims.DeviceNetwork = h.network()
	}

	r := h.grantRecord(s, claims, "consent")
	to := req.Refused(h.Port, &oauth.Error{Code: "access_denied", Description: "the user has denied access"})
	if h.Form("answer") == "allow" {
		if err := h.cfg.AwaitLeader(h.Request, s, key); err != nil {
			return web.Failure{Kind: fault.Unavailable, Title: "The client cannot be connected now",
				Text:  "Try again in a few seconds. If that does not help, sign out, and connect the client again.",
				Links: []page.Link{{Text: "Try again", URL: thisPage.URL(h.Port)}}, Err: err}
		}
		claims.ExpiresAt = state.Stamp(h.Now().Add(signins.GrantCodeLife))
		code, err := signins.SignGrant(key, claims)
		if err != nil {
			return err
		}
		to = req.Allowed(h.Port, code)
	} else {
		r.Decision, r.Reason = audit.Deny, "the user has denied the client access"
		r.Detail[diag.DetailCause] = diag.CauseOther
	}

	if err := h.Record(r); err != nil {
		return err
	}
	h.Redirect("mcp_consent", to)
	return nil
}
