package login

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
	"github.com/iapmesh/iapmesh/internal/text/lazy"
	"github.com/iapmesh/iapmesh/node/internal/oauth"
	"github.com/iapmesh/iapmesh/node/internal/stepup"
	"github.com/iapmesh/iapmesh/node/login/internal/portal"
	"github.com/iapmesh/iapmesh/node/login/internal/web"
	"github.com/iapmesh/iapmesh/node/page"
	"github.com/iapmesh/iapmesh/node/session"
	"github.com/iapmesh/iapmesh/node/signins"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// An MCP client uses the sign-in of the user's browser for one route (docs/decisions/0060):
//
//	tickets.example.com   /.iapmesh/oauth/authorize        checks the request, 302 →
//	auth.example.com      /.iapmesh/oauth/consent/tickets  signs the user in and asks them, 303 with a code →
//	the client
//	tickets.example.com   /.iapmesh/oauth/token            asks the leader, and makes an access token (grant.go)
//
// The page is on the sign-in host, because scripts of an application could press its button on their own.

// question is what the consent page shows.
type question struct {
	User, Route, Host string
	Name, Publisher   string // of a client with a metadata document: what that says, and its host
	Receiver          string // of the code
	Local             bool
	OtherAccount      string
	Ends, Clients     string // when the consent ends, and where the user can end it
	Device            string // that the client gets
	// What the server needs beyond this sign-in, and where the user can bring it; no address: they cannot.
	Needs, StepUp string
}

// The form has no action: it is sent to the address of the page.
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
<nav aria-label="Next steps"><a href="{{.OtherAccount}}">Use another account</a></nav>{{end}}`) // never written

// authorization parses the authorization request of an MCP client.
func (v *visit) authorization() (*oauth.Request, error) {
	req, err := oauth.ParseRequest(v.View.Config, v.Host, v.HTTP.URL.Query())
	if err == nil && v.Host != req.Host && v.Host != v.Settings.SignInHost {
		err = fault.New(fault.Invalid, "its parameter resource names another host")
	}
	if err != nil {
		return nil, v.refuseClient(err)
	}
	return req, nil
}

// refuseClient says why a client is refused. The page has none of the client's text. The record has what an
// administrator would have to list.
func (v *visit) refuseClient(err error) error {
	query := v.HTTP.URL.Query()
	f := web.Failure{Kind: fault.KindOf(err), Code: "mcp_refused", Title: "This MCP client cannot be connected",
		Text: "Reason: " + err.Error() + ".",
		Err: fault.New(fault.KindOf(err), "MCP client %.200q with redirect URI %.200q: %w", query.Get("client_id"),
			query.Get("redirect_uri"), err)}
	if f.Kind == fault.Unavailable {
		f.Text = "Its metadata document cannot be fetched. Try again in a minute."
	}
	return f
}

// consent shows the page on which the user answers an MCP client, and handles its form.
func (v *visit) consent() error {
	answered := v.HTTP.Method == http.MethodPost
	if answered && !v.SameOrigin() {
		return web.Failure{Kind: fault.Denied, Code: "cross_site", Title: "This form came from another site",
			Text: "Connect your MCP client again, and use the form on the page that it opens."}
	}

	req, err := v.authorization()
	if err != nil {
		return err
	}
	if req.Refusal != nil {
		v.RecordFailure(web.Failure{Status: http.StatusBadRequest, Err: req.Refusal})
		v.Redirect("mcp_refused", req.Refused(v.Port, req.Refusal))
		return nil
	}

	here := web.Target{Host: v.Settings.SignInHost, URI: web.PathConsent + req.Route.Name + "?" + req.Query().Encode()}
	if v.Host != here.Host {
		v.Redirect("sign_in", here.URL(v.Port))
		return nil
	}
	s, err := v.OwnSession(here)
	if err != nil {
		return err
	}
	id, key := session.ReadRenewal(v.HTTP)
	over := s == nil || !req.Route.Takes(s.Identity.Provider()) || v.NeedsGroups(v.View, s, req.Host) ||
		v.MustCheck(s)
	switch {
	case answered && (over || id != s.ID): // browsers block a form that is redirected to an identity provider
		return web.Failure{Kind: fault.Unauthenticated, Title: "Your session has ended",
			Text: "The client did not get access.", Links: []page.Link{{Text: "Sign in again",
				URL: here.URL(v.Port)}}}
	case over:
		return v.begin(here, nil, wish{})
	case id != s.ID: // without the key of the sign-in, only a new sign-in helps
		return v.begin(here, nil, wish{other: true})
	default:
		v.Who, v.Aim = s.Identity, web.Target{Host: req.Host}
		name, err := req.Verify(v.HTTP.Context(), v.cfg.Documents) // only now: strangers must not make nodes fetch
		switch {
		case err != nil:
			return v.refuseClient(err)
		case answered:
			return v.answerClient(req, s, key, here)
		default:
			return v.askUser(req, s, name, here, v.consentEnds(s, key))
		}
	}
}

func (v *visit) askUser(req *oauth.Request, s *session.Session, name string, here web.Target, ends time.Time) error {
	to, err := url.Parse(req.RedirectURI)
	if err != nil {
		return fault.Wrap(fault.Internal, err) // it was parsed before
	}
	q := question{User: cmp.Or(v.Who.Email, v.Who.Subject), Route: req.Route.Called(), Host: req.Host, Name: name,
		Receiver: to.Host, Local: req.Local(), Ends: v.When(ends), Clients: web.PathClients,
		OtherAccount: v.SignInURL(web.PathSignIn, url.Values{"rd": {here.URI}, "account": {web.AccountOther}})}
	if to.Scheme != "http" && to.Scheme != "https" {
		q.Receiver = to.Scheme + "://" + to.Host
	}
	if document, err := url.Parse(req.ID); err == nil {
		q.Publisher = document.Host
	}
	q.Device = deviceFor(v.View, req, s).Name()
	v.offerStepUp(&q, req, s, here)
	// Whole schemes, because a client may redirect further, and a policy cannot name [::1].
	consentPage().Write(v.Writer, http.StatusOK, "mcp_consent", q, "https:", "http:", to.Scheme+":")
	return nil
}

// deviceFor is the device that the tokens of a client have; nil if they have none. A hosted client gets none.
func deviceFor(view *state.View, req *oauth.Request, s *session.Session) *identity.Device {
	if !req.Local() || !view.Config.Policy.Demands(req.Route.Name).Device {
		return nil
	}
	return s.Identity.Device
}

// offerStepUp says on the consent page if the server would refuse the client with this sign-in.
func (v *visit) offerStepUp(q *question, req *oauth.Request, s *session.Session, here web.Target) {
	at := web.Target{Host: req.Host, URI: "/" + strings.Trim(req.Route.Path, "/")}
	client := *s
	client.Identity.Device = deviceFor(v.View, req, s)

	for _, way := range portal.RequiredStepUps(v.Request, req.Route, at, &client) {
		q.Needs = stepup.Needs(way)
		if req.Local() || len(way.Devices) == 0 {
			q.StepUp = v.StepUpURL(here, way)
			return
		}
	}
}

// answerClient records the user's answer, and redirects the browser to the client with it.
func (v *visit) answerClient(req *oauth.Request, s *session.Session, key string, here web.Target) error {
	says := &iapmeshv1.GrantToken{SessionId: s.ID, GrantId: rand.Text(), Host: req.Host, Route: req.Route.Name,
		ClientId: req.ID, RedirectUri: req.RedirectURI, Challenge: req.Challenge}
	if deviceFor(v.View, req, s) != nil {
		says.DeviceNetwork = v.network()
	}
	r := v.grantRecord(s, says, "consent")
	to := req.Refused(v.Port, &oauth.Error{Code: "access_denied", Description: "the user has denied access"})
	if v.Form("answer") == "allow" {
		if err := v.awaitLeader(s, key); err != nil {
			return web.Failure{Kind: fault.Unavailable, Title: "The client cannot be connected now",
				Text:  "Try again in a few seconds. If that does not help, sign out, and connect the client again.",
				Links: []page.Link{{Text: "Try again", URL: here.URL(v.Port)}}, Err: err}
		}
		says.ExpiresAt = state.Stamp(v.cfg.Now().Add(signins.GrantCodeLife))
		code, err := signins.SignGrant(key, says)
		if err != nil {
			return err
		}
		to = req.Allowed(v.Port, code)
	} else {
		r.Decision, r.Reason = audit.Deny, "the user has denied the client access"
		r.Detail[diag.DetailCause] = diag.CauseOther
	}
	if err := v.Record(r); err != nil {
		return err
	}
	v.Redirect("mcp_consent", to)
	return nil
}
