package proxy

import (
	"net"
	"net/http"
	"net/url"

	"github.com/iapmesh/iapmesh/node/internal/cookies"
	"github.com/iapmesh/iapmesh/node/internal/gate"
	"github.com/iapmesh/iapmesh/node/page"
)

// onSignInHost is the address of one of the mesh's own pages, on the port that the user has reached; empty if
// there is no sign-in host.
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

// askLink is where the user can ask for the temporary group that would lift a denial; empty if there is none.
func (x *exchange) askLink(d *gate.Denial) string {
	if d == nil || d.Ask == "" {
		return ""
	}
	return x.onSignInHost("access/" + d.Ask)
}

// askText says that in a terminal, where punctuation after a link would become a part of it.
func askText(link string) string { return "Open " + link + " to request temporary access." }

// offerToAsk adds the link to the page of a denial. After the approval, it leads back to this address.
func (x *exchange) offerToAsk(m *page.Message) {
	link := x.askLink(x.denial)
	if link == "" {
		return
	}
	back := "?" + url.Values{"rd": {"https://" + x.in.Host + x.in.URL.RequestURI()}}.Encode()
	if x.in.Method == http.MethodGet && len(link)+len(back) <= cookies.MaxAddress {
		link += back
	}
	m.Ask = "For permanent access, ask"
	m.Button = page.Link{Text: "Request temporary access", URL: link}
}
