// Package portal lists the applications and Kubernetes clusters that a user may open. It predicts the policy
// decision for the first request to each route. The list grants nothing: the proxy still decides each
// request.
package portal

import (
	"cmp"
	_ "embed"
	"fmt"
	"html/template"
	"net/http"
	"net/url"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/text/lazy"
	"github.com/iapmesh/iapmesh/node/internal/signin/stalegroups"
	"github.com/iapmesh/iapmesh/node/login/internal/accessrequest"
	"github.com/iapmesh/iapmesh/node/login/internal/web"
	"github.com/iapmesh/iapmesh/node/page"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/session"
)

//go:embed portal.html
var portalText string

var portalPage = lazy.Parse(page.Parse, portalText) // read-only

// searchFrom is the minimum number of applications for which the portal shows a search box. Fewer
// applications fit on one screen.
const searchFrom = 13

// handler evaluates routes for the user of one request.
type handler struct{ *web.Request }

// portal is the template data for portalPage.
type portal struct {
	Organization  string
	Logo          template.URL
	Heading, Lead string
	Name          string // the user's name
	Self, SignOut string // Self and SignOut are the paths of the portal and the sign-out page.
	Update        string // URL that refreshes the user's groups; empty if they are current
	Search        bool
	Asked         string // the search query
	Websites      []application
	Servers       []application // TCP routes
	MCP           []application // servers for AI agents, which a browser cannot open
	Login         string        // the command that signs in a terminal
	Refused       *page.Message // why the user may not open the application that exactly matches the query
	Missing       page.Message  // what to do if an application is not in the list

	Waiting []accessrequest.PortalEntry // access requests that the user may decide on
	Offers  []accessrequest.Offer
}

// application is a route together with one of its addresses.
type application struct {
	*resource.Route
	at      web.Target
	Address string
	URL     string
	// For a fleet, servers holds the first few servers that the user may access, and moreServers reports
	// whether there are more.
	servers     []string
	moreServers bool
}

// Serve serves the portal on the sign-in host, which lists the routes that the user may access. It mentions
// any other route only to a user who searches for its exact name or address, and reveals no more than
// visiting the route would.
func Serve(req *web.Request, requests *accessrequest.Handler) error {
	h := &handler{req}
	token := session.ReadCookie(h.HTTP)
	s, err := h.AwaitSession(token)
	switch {
	case fault.Is(err, fault.Unavailable):
		return err
	case err != nil:
		h.Redirect("sign_in", h.SignInURL(web.PathSignIn, nil))
		return nil
	}

	data := h.emptyPortal(s)
	typed := h.typed(data.Asked)
	var found []application
	var refused *application
	exact := false // the user may open an application with exactly this name
	for _, r := range h.View.Config.Routes {
		a := h.application(r, typed)
		if a.at.Host == "" && r.IsFleet() {
			if a, ok := h.fleet(r, s, token, data.Asked); ok {
				found = append(found, a)
			}
			continue
		}
		named := data.Asked != "" && (a.at == typed || slices.ContainsFunc([]string{r.Name, r.Title, a.Address},
			func(name string) bool { return strings.EqualFold(name, data.Asked) }))
		listed := !r.API && r.Kubernetes == nil &&
			(r.Title != "" || len(r.IdentityProviders) > 0) && a.contains(data.Asked)
		switch {
		case a.at.Host == "" || !named && !listed:
		case h.mayOpen(a, s, token):
			found = append(found, a)
			exact = exact || named
		case named:
			refused = &a
		}
	}

	slices.SortStableFunc(found, func(a, b application) int {
		return strings.Compare(strings.ToLower(a.Called()), strings.ToLower(b.Called()))
	})
	data.list(found)

	h.Who = s.Identity
	if data.Asked == "" {
		data.Waiting, data.Offers = requests.Waiting(), requests.Offers()
	}

	if refused != nil && !exact {
		data.Heading = "You do not have access to " + refused.Called()
		data.Refused = h.whyNot(refused, s, data.Name)
		h.offerToAsk(data.Refused, *refused, s, token, requests.Offers())
	}

	portalPage().Write(h.Writer, http.StatusOK, "portal", data, "'self'")
	return nil
}

func (h *handler) emptyPortal(s *session.Session) *portal {
	owner := h.Settings.Organization
	p := &portal{Organization: owner.Name, Name: cmp.Or(s.Identity.Email, s.Identity.Subject),
		Logo: template.URL(owner.LogoURL()), // safe: either empty or a base64 image
		Self: web.PathRoutes, SignOut: web.PathSignOut, Asked: strings.TrimSpace(h.HTTP.URL.Query().Get("q")),
		Login: "iapmesh login " + h.Settings.SignInHost + h.Port,
		Missing: page.Message{Title: "Access to an application", Ask: "Is an application missing? Ask",
			Contact: h.Settings.Contact}}
	if p.Missing.Contact == "" {
		p.Missing.Text = []string{"Is an application missing? Go to its URL to see who to contact."}
	}
	if stalegroups.Anywhere(h.View, &s.Identity) {
		p.Update = web.PathSignIn
	}
	return p
}

func (p *portal) list(found []application) {
	for _, a := range found {
		switch {
		case a.MCP != nil:
			p.MCP = append(p.MCP, a)
		case a.TCPPort() == "":
			p.Websites = append(p.Websites, a)
		default:
			p.Servers = append(p.Servers, a)
		}
	}
	p.Heading, p.Search = heading(len(found), p.Asked), p.Asked != "" || len(found) >= searchFrom ||
		slices.ContainsFunc(found, func(a application) bool { return a.moreServers })
	if p.Asked == "" && len(found) > 0 {
		p.Heading, p.Lead = "Your applications", p.Heading+"."
	}
}

func heading(found int, asked string) string {
	switch {
	case found == 0 && asked == "":
		return "You do not have access to any applications"
	case found == 0:
		return "None of your applications match “" + asked + "”"
	case found == 1 && asked == "":
		return "You can access 1 application"
	case found == 1:
		return "1 of your applications matches “" + asked + "”"
	case asked == "":
		return fmt.Sprintf("You can access %d applications", found)
	}
	return fmt.Sprintf("%d of your applications match “%s”", found, asked)
}

// typed parses a search query as a URL. It returns the zero target if the query is not a valid URL.
func (h *handler) typed(text string) web.Target {
	text, _, _ = strings.Cut(strings.TrimPrefix(strings.TrimPrefix(text, "https://"), "http://"), "#")
	if !strings.Contains(text, "/") {
		text += "/"
	}
	t, err := web.ParseReturn(h.Host, "https://"+text)
	// Reject a host that starts with a hyphen, because the command shown to the user would parse it as a flag.
	if err != nil || strings.HasPrefix(t.Host, "-") {
		return web.Target{}
	}
	return t
}

// application returns the application for a route. It uses the typed address if that matches the route, and
// otherwise the route's first non-wildcard host. The host is empty if there is neither.
func (h *handler) application(r *resource.Route, typed web.Target) application {
	a := application{Route: r}
	port := r.TCPPort()
	for _, host := range r.Hosts {
		if !strings.HasPrefix(host, "*") {
			a.at = web.Target{Host: host, URI: "/" + strings.Trim(r.Path, "/")}
			break
		}
	}
	if typed.Host != "" && typed.Match(h.View) == r {
		a.at = typed
	}
	a.Address = a.at.Host + strings.TrimSuffix(a.at.Path(), "/")
	if port != "" {
		a.at.URI, a.Address = resource.TunnelPrefix+port, a.at.Host+":"+port
	}
	a.URL = a.at.URL(h.Port)
	return a
}

func (a *application) contains(text string) bool {
	return strings.Contains(strings.ToLower(strings.Join([]string{a.Name, a.Title, a.Description, a.Address}, "\n")),
		strings.ToLower(text))
}

// whyNot returns the message for an application that the user may not access. It shows the owner's
// description, and reveals nothing about why a policy denies access.
func (h *handler) whyNot(a *application, s *session.Session, who string) *page.Message {
	m := page.Message{Title: "Access to " + a.Called(), Text: []string{strings.TrimSpace("You are signed in as " + who +
		". " + a.ForWhom())}}
	if by := s.Identity.Provider(); !a.Takes(by) && len(a.IdentityProviders) > 0 {
		names := strings.Join(a.IdentityProviders, " or ")
		m.Text = append(m.Text, "You have signed in with "+by+". "+a.Called()+" accepts only "+names+".")
		m.Button = page.Link{Text: "Sign in with " + names, URL: web.Target{Host: a.at.Host,
			URI: web.PathSignIn + "?" + url.Values{"rd": {a.at.URI}}.Encode()}.URL(h.Port)}
		return &m
	}
	m.Ask, m.Contact = "To get access, ask", h.View.Config.ContactOf(a.Route)
	return &m
}

// offerToAsk adds a link for requesting a temporary group that would give the user access to an application.
// Emergency access is offered only as a last resort.
func (h *handler) offerToAsk(
	m *page.Message, a application, s *session.Session, token string, offers []accessrequest.Offer,
) {
	if a.TCPPort() == "" && a.MCP == nil && a.Kubernetes == nil {
		h.Aim = a.at
	}
	for _, o := range offers {
		if (m.Button.URL == "" || !o.SelfApproval) && h.mayOpen(a, s, token, identity.TemporaryPrefix+o.Name) {
			m.Ask = "For permanent access, ask"
			m.Button = page.Link{Text: "Request temporary access", URL: h.WithReturn(web.PathAccess + o.Name)}
		}
	}
}
