package proxy

import (
	"net"
	"net/http"
	"net/url"

	"github.com/iapmesh/iapmesh/internal/page"
	"github.com/iapmesh/iapmesh/node/proxy/gate"
	"github.com/iapmesh/iapmesh/node/signin/cookies"
)

// onSignInHost returns the URL of one of the mesh's own pages on the sign-in host, using the port that the
// user connected to. It returns "" if there is no sign-in host.
func (x *exchange) onSignInHost(name string) string {
	settings := x.req.View.Config.Settings
	if settings == nil || settings.SignInHost == "" {
		return ""
	}
	host := settings.SignInHost
	if _, port, err := net.SplitHostPort(x.in.Host); err == nil && port != "443" {
		host = net.JoinHostPort(host, port)
	}
	return "https://" + host + ownPrefix + name
}

// askLink returns the URL at which the user can request the temporary group that would lift a denial, or ""
// if there is no such group.
func (x *exchange) askLink(d *gate.Denial) string {
	if d == nil || d.Ask == "" {
		return ""
	}
	return x.onSignInHost("access/" + d.Ask)
}

// askText returns a sentence that invites the user to request access at link. The link is not at the end,
// because a terminal would treat the final period as part of it.
func askText(link string) string { return "Open " + link + " to request temporary access." }

// offerToAsk adds a "Request temporary access" button to a denial page. After approval, the user is sent back
// to the current URL.
func (x *exchange) offerToAsk(m *page.Message) {
	link := x.askLink(x.denial)
	if link == "" {
		return
	}
	returnQuery := "?" + url.Values{"rd": {"https://" + x.in.Host + x.in.URL.RequestURI()}}.Encode()
	if x.in.Method == http.MethodGet && len(link)+len(returnQuery) <= cookies.MaxAddress {
		link += returnQuery
	}
	m.Ask = "For permanent access, ask"
	m.Button = page.Link{Text: "Request temporary access", URL: link}
}
