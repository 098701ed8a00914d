package proxy

import (
	"net/http"
	"net/url"
	"strings"

	"github.com/iapmesh/iapmesh/node/page"
)

// application stands for what people call the application.
const application = "APPLICATION"

// words are what a person reads, where programs get an answer's title and text. Without Text, it is the
// answer's.
// They never change.
var words = map[string]page.Message{
	denied.code: {Title: "You may not open " + application, Ask: "To get access, ask"},
	stale.code: {Title: application + " cannot be opened from here at the moment",
		Text: []string{"This region has lost its connection to the others, and this application does not allow " +
			"that. Try again in a minute."}},
	notRecorded.code: {Title: application + " cannot be opened at the moment",
		Text: []string{"All access to it must be recorded, and that fails now. Try again in a minute."}},
	otherProvider.code:  {Title: application + " needs another sign-in"},
	badGateway.code:     upstreamFails,
	gatewayTimeout.code: upstreamFails,
	sessionEnded.code: {Title: "Your session has ended",
		Text: []string{"Sign in again to go on. You come back to the same page."}},
	restored.code: {Title: "Nobody can sign in yet",
		Text: []string{"The system was restored from a backup. An administrator must check it first."}},
	cannotAssert.code: {Title: notReady.title},
	noSecret.code:     {Title: notReady.title},
}

var upstreamFails = page.Message{Title: application + " does not answer",
	Text: []string{"You may open it, but the application itself has a problem."}, Ask: "If this goes on, tell"}

var siteIsOffline = page.Message{Title: application + " is offline",
	Text: []string{"You may open it, but there is no connection to the network where it runs."},
	Ask:  upstreamFails.Ask}

const lostOnTheWay = "You may open it, but no answer has come from the network where it runs."

// called is what people call the application. Only who is signed in learns its title.
func (x *exchange) called() string {
	if x.route == nil || x.req.Caller.Session == nil && x.req.Caller.Foreign == nil {
		return "This application"
	}
	return x.req.Route.Called()
}

// branded is the writer for a page. Only who is signed in gets the logo: it is large, and the host may be
// nobody's.
func (x *exchange) branded() http.ResponseWriter {
	if x.req.Caller.Session == nil && x.req.Caller.Foreign == nil || x.req.View.Config.Settings == nil {
		return &x.w
	}
	owner := x.req.View.Config.Settings.Organization
	return page.WithBrand(&x.w, owner.Name, owner.LogoURL)
}

// sayDenied says what the owner of the application wrote about it, and nothing of why a policy refused.
func (x *exchange) sayDenied(m *page.Message, text string) {
	who := "You are signed in, but your identity provider sent no e-mail address."
	if email := x.req.Caller.Session.Identity.Email; email != "" {
		who = "You are signed in as " + email + "."
	} else if email := x.req.Caller.Session.Identity.UnverifiedEmail; email != "" {
		who = "You are signed in, but your e-mail address " + email + " is not verified by your identity " +
			"provider, so it gives you no access."
	}
	m.Text = []string{strings.TrimSpace(who + " " + x.req.Route.ForWhom())}
	m.Contact = x.req.View.Config.ContactOf(x.req.Route)
	if text != denied.text { // the groups are not known
		m.Text, m.Contact = []string{who, text}, ""
	}
	m.Links = []page.Link{
		{Text: "Show what you may open", URL: ownPrefix + "routes"},
		{Text: "Use another account", URL: x.signInAgain(url.Values{"account": {"other"}})},
	}
}

// sayProviders says how the user has signed in, and how they can sign in here.
func (x *exchange) sayProviders(m *page.Message) {
	accepted := x.req.Route.IdentityProviders
	m.Text = []string{"You are signed in with " + x.req.Caller.Foreign.Identity.Provider() + ". " + x.called() +
		" accepts only " + strings.Join(accepted, " or ") + "."}
	m.Button = page.Link{Text: "Sign in with " + strings.Join(accepted, " or "),
		URL: x.signInAgain(url.Values{})}
}

// portal leads to what the user may open. An unknown host has no such page itself.
func (x *exchange) portal() []page.Link {
	if at := x.onSignInHost("routes"); at != "" {
		return []page.Link{{Text: "Show what you may open", URL: at}}
	}
	return nil
}
