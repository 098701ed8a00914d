package login

import (
	"net/http"
	"strings"

	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/page"
	"github.com/iapmesh/iapmesh/node/signin/adminsession"
	"github.com/iapmesh/iapmesh/node/state"
)

// Proxies can neither see nor end a console session (docs/decisions/0048), and the browser may be unable to
// reach the console. A sign-out therefore only reminds administrators of their console session, and links to
// the console's sign-out page.

const consoleStaysOpen = "Signing out here does not end your session at the admin console. If you opened the " +
	"console in this browser, it stays open until you sign out there, for up to an hour."

func isAdministrator(view *state.View, who identity.Identity) bool {
	return adminsession.ConsoleRole(view.Config, &who) != ""
}

// consoleNotice holds a sign-out link for each console host, because each host has its own cookie. It is
// empty for users without a console role.
type consoleNotice []page.Link

func (v *visit) consoleNotice(admin bool) (links consoleNotice) {
	if !admin {
		return nil
	}

	console := v.Settings.Console
	for _, host := range console.Hosts {
		// Open a new tab, so that this tab can finish the sign-out at the identity provider.
		links = append(links, page.Link{Text: "Sign out of the console at " + host, NewTab: true,
			URL: adminsession.ConsoleURL(console, host, v.cfg.ConsoleAddress) + adminsession.PathSignOut})
	}
	return links
}

func (n consoleNotice) addTo(m *page.Message) {
	if len(n) > 0 {
		m.Alert = strings.TrimSpace(m.Alert + " " + consoleStaysOpen)
		m.Links = append(m.Links, n...)
	}
}

// continueTo makes a page redirect automatically to the identity provider, which may never send the browser
// back. The page waits long enough for the user to read the notice, but needs no click, because the user may
// already have walked away.
func (n consoleNotice) continueTo(w http.ResponseWriter, m *page.Message, address string) {
	seconds := "0"
	if len(n) > 0 {
		seconds = "10"
		m.Alert = "Keep this tab open until you are signed out of your identity provider. " + m.Alert
	}
	w.Header().Set("Refresh", seconds+"; url="+address)
}
