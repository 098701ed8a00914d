package proxy

import (
	"net/http"
	"net/url"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/internal/page"
	"github.com/iapmesh/iapmesh/node/signin/adminsession"
)

// application is the placeholder in page titles that is replaced with the application's display name.
const application = "APPLICATION"

// pageMessages maps answer codes to the messages shown on HTML error pages. Other clients receive the
// answer's own title and text. A message without Text uses the answer's text. The map is never modified.
var pageMessages = map[string]page.Message{
	denied.code: {Title: "You do not have access to " + application, Ask: "To get access, ask"},
	stale.code: {Title: application + " is temporarily unavailable from this region",
		Text: []string{"This region has lost its connection to the others, and this application requires " +
			"up-to-date access rules. Try again in a minute."}},
	notRecorded.code: {Title: application + " is temporarily unavailable",
		Text: []string{"All access to this application must be recorded, and the audit log cannot be written " +
			"right now. Try again in a minute."}},
	noUsername.code:     {Title: application + " needs a username", Ask: upstreamFails.Ask},
	otherProvider.code:  {Title: application + " requires a different sign-in"},
	badGateway.code:     upstreamFails,
	gatewayTimeout.code: upstreamFails,
	sessionEnded.code: {Title: "Your session has ended",
		Text: []string{"Sign in again to continue. You will return to the same page."}},
	restored.code: {Title: "Sign-in is not available yet",
		Text: []string{"The system was restored from a backup. An administrator must confirm the restore first."}},
	cannotAssert.code: {Title: notReady.title},
	noSecret.code:     {Title: notReady.title},
}

var upstreamFails = page.Message{Title: application + " is not responding",
	Text: []string{"You have access, but the application itself has a problem."}, Ask: "If the problem " +
		"persists, contact"}

var siteIsOffline = page.Message{Title: application + " is offline",
	Text: []string{"You have access, but there is no connection to the network where the application runs."},
	Ask:  upstreamFails.Ask}

const lostOnTheWay = "You have access, but there was no response from the network where the application runs."

// called returns the application's name for error pages. Only signed-in users see its real title.
func (x *exchange) called() string {
	if x.route == nil || x.req.Caller.Session == nil && x.req.Caller.Foreign == nil {
		return "This application"
	}
	return x.req.Route.Called()
}

// branded returns the writer for an error page. Only signed-in users get the organization's logo, because it
// is large and the requested host may not belong to the mesh.
func (x *exchange) branded() http.ResponseWriter {
	if x.req.Caller.Session == nil && x.req.Caller.Foreign == nil || x.req.View.Config.Settings == nil {
		return &x.w
	}
	owner := x.req.View.Config.Settings.Organization
	return page.WithBrand(&x.w, owner.Name, owner.LogoURL)
}

// fillDenied fills in a denial page. It shows the owner's description of the application, but never the
// reason for the policy's denial.
func (x *exchange) fillDenied(m *page.Message, text string) {
	who := "You are signed in, but your identity provider did not send an email address."
	if email := x.req.Caller.Session.Identity.Email; email != "" {
		who = "You are signed in as " + email + "."
	} else if email := x.req.Caller.Session.Identity.UnverifiedEmail; email != "" {
		who = "You are signed in, but your email address " + email + " is not verified by your identity " +
			"provider, so it does not grant you access."
	}
	m.Text = []string{strings.TrimSpace(who + " " + x.req.Route.ForWhom())}
	m.Contact = x.req.View.Config.ContactOf(x.req.Route)
	if text != denied.text { // the user's groups or address are unknown
		m.Text = append(m.Text, text)
	}
	m.Links = []page.Link{
		{Text: "Show your applications", URL: ownPrefix + "routes"},
		{Text: "Use another account", URL: x.signInAgain(url.Values{"account": {"other"}})},
	}
}

// withoutUsername returns the answer for a user whom the route's rules allow, but who has no username.
func (x *exchange) withoutUsername() answer {
	_, why := x.req.View.Config.UsernameAt(x.req.Route, &x.req.Caller.Session.Identity)

	a := noUsername
	a.text = "You have access, but " + why + ". If your account or the settings have changed since you " +
		"signed in, sign in again."
	return a
}

// fillProviders fills in a page that shows which identity provider the user signed in with, and which
// providers this route accepts.
func (x *exchange) fillProviders(m *page.Message) {
	accepted := x.req.Route.IdentityProviders
	m.Text = []string{"You are signed in with " + x.req.Caller.Foreign.Identity.Provider() + ". " + x.called() +
		" accepts only " + strings.Join(accepted, " or ") + "."}
	m.Button = page.Link{Text: "Sign in with " + strings.Join(accepted, " or "),
		URL: x.signInAgain(url.Values{})}
}

// portal returns a link to the list of the user's applications. The link points to the sign-in host, because
// an unknown host has no such page.
func (x *exchange) portal() []page.Link {
	if at := x.onSignInHost("routes"); at != "" {
		return []page.Link{{Text: "Show your applications", URL: at}}
	}
	return nil
}

// hostNotServed returns the answer for a host that has no route. The console's host usually reaches a proxy
// because the user left out the console's port.
func (x *exchange) hostNotServed() answer {
	a, settings := unknownHost, x.req.View.Config.Settings
	if settings == nil || !slices.Contains(settings.Console.Hosts, x.req.Host) {
		return a
	}

	a.console = adminsession.ConsoleURL(settings.Console, x.req.Host, x.p.cfg.ConsoleAddress) + "/"
	a.text = "This is the admin console's host name, but the request reached a proxy. The console is at " +
		a.console + ". If that address does not work, point this DNS name at the control nodes."
	return a
}
