// Package portal lists the applications, accounts and Kubernetes clusters that a user may use or request, for
// the portal and for the CLI. It predicts the policy decision for the first request to each route, and for
// the login to each account. The list grants nothing: the proxy still decides each request.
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
	"github.com/iapmesh/iapmesh/internal/page"
	"github.com/iapmesh/iapmesh/internal/text/lazy"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/signin/login/internal/accessrequest"
	"github.com/iapmesh/iapmesh/node/signin/login/internal/web"
	"github.com/iapmesh/iapmesh/node/signin/login/loginapi"
	"github.com/iapmesh/iapmesh/node/signin/session"
	"github.com/iapmesh/iapmesh/node/signin/stalegroups"
)

//go:embed portal.html
var portalText string

var portalPage = lazy.Parse(page.Parse, portalText) // read-only

// searchFrom is the minimum number of applications for which the portal shows a search box. Fewer
// applications fit on one screen.
const searchFrom = 13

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

	Waiting   []accessrequest.PortalEntry // access requests that the user may decide on
	Endable   []accessrequest.Endable
	Offers    []accessrequest.Offer
	OnRequest []application // TCP routes that the user can use only after a request
}

// application is a route together with one of its addresses.
type application struct {
	*resource.Route
	at      web.Target
	Address string
	URL     string
	Access  []loginapi.Access // empty if the user can neither use nor request the application
}

// Serve serves the portal on the sign-in host, which lists the routes that the user may access. It mentions
// any other route only to a user who searches for its exact name or address, and reveals no more than
// visiting the route would.
func Serve(req *web.Request, requests *accessrequest.Handler) error {
	s, err := req.AwaitSession(session.ReadCookie(req.HTTP))
	switch {
	case fault.Is(err, fault.Unavailable):
		return err
	case err != nil:
		req.Redirect("sign_in", req.SignInURL(web.PathSignIn, nil))
		return nil
	}

	req.Who = s.Identity
	h := newHandler(req, s.Identity)
	data := h.emptyPortal(s)
	found, refused := h.search(data.Asked)
	data.list(found)
	if data.Asked == "" {
		data.Waiting, data.Offers = requests.Waiting(), h.offers(requests, found)
		data.Endable = requests.Endable()
	}

	if refused != nil {
		data.Heading = "You do not have access to " + refused.Called()
		data.Refused = h.whyNot(refused, s, data.Name)
		h.offerToAsk(data.Refused, *refused, requests.Offers())
	}

	portalPage().Write(h.Writer, http.StatusOK, "portal", data, "'self'")
	return nil
}

// search returns the applications that match a query and that the user can use or request, sorted by title.
// An empty query matches all of them. refused is an application with exactly that name or address, if the
// user can use no such application.
func (h *handler) search(asked string) (found []application, refused *application) {
	typed := h.typed(asked)
	exact := false // the user may open an application with exactly this name
	for _, r := range h.View.Config.Routes {
		a := h.application(r, typed)
		named := asked != "" && a.at.Host != "" && (a.at == typed ||
			slices.ContainsFunc([]string{r.Name, r.Title, a.Address},
				func(name string) bool { return strings.EqualFold(name, asked) }))
		listed := !r.API && r.Kubernetes == nil && (r.Title != "" || len(r.IdentityProviders) > 0)
		switch {
		case a.at.Host == "" && r.IsFleet():
			a = h.fleet(a, asked)
		case a.at.Host != "" && (named || listed && a.contains(asked)):
			a.Access = h.access(a)
		}

		if len(a.Access) > 0 {
			found = append(found, a)
		}
		if named && a.usable() {
			exact = true
		} else if named {
			refused = new(a)
		}
	}

	slices.SortStableFunc(found, func(a, b application) int {
		return strings.Compare(strings.ToLower(a.Called()), strings.ToLower(b.Called()))
	})
	if exact {
		return found, nil
	}
	return found, refused
}

// usable reports whether the user can use the application without requesting access.
func (a application) usable() bool { return len(a.Access) > 0 && a.Access[0].Request == "" }

func (h *handler) emptyPortal(s *session.Session) *portal {
	owner := h.Settings.Organization
	p := &portal{Organization: owner.Name, Name: cmp.Or(s.Identity.Email, s.Identity.Subject),
		Logo: template.URL(owner.LogoURL()), // safe: either empty or a base64 image
		Self: web.PathRoutes, SignOut: web.PathSignOut, Asked: strings.TrimSpace(h.HTTP.URL.Query().Get("q")),
		Login: h.loginCommand(),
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
		case !a.usable():
			if p.Asked == "" && a.TCPPort() != "" {
				p.OnRequest = append(p.OnRequest, a)
			}
		case a.MCP != nil:
			p.MCP = append(p.MCP, a)
		case a.TCPPort() == "":
			p.Websites = append(p.Websites, a)
		default:
			p.Servers = append(p.Servers, a)
		}
	}

	usable := len(p.MCP) + len(p.Websites) + len(p.Servers)
	p.Heading = heading(usable, p.Asked)
	p.Search = p.Asked != "" || usable >= searchFrom || slices.ContainsFunc(p.Servers, application.hidesServers)
	if p.Asked == "" && usable > 0 {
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
			a.at = web.Target{Host: host, URI: rootOf(r)}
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

func rootOf(r *resource.Route) string { return "/" + strings.Trim(r.Path, "/") }

func (a *application) contains(text string) bool {
	fields := []string{a.Name, a.Title, a.Description, a.Address}
	return text == "" || strings.Contains(strings.ToLower(strings.Join(fields, "\n")), strings.ToLower(text))
}

// whyNot returns the message for an application that the user may not access. It shows the owner's
// description, and reveals nothing about why a policy denies access.
func (h *handler) whyNot(a *application, s *session.Session, who string) *page.Message {
	m := page.Message{Title: "Access to " + a.Called(),
		Text: []string{strings.TrimSpace("You are signed in as " + who + ". " + a.ForWhom())}}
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
func (h *handler) offerToAsk(m *page.Message, a application, offers []accessrequest.Offer) {
	if a.TCPPort() == "" && a.MCP == nil && a.Kubernetes == nil {
		h.Aim = a.at
	}
	for _, o := range offers {
		if (m.Button.URL == "" || !o.SelfApproval) && a.usableWith(o.Name) {
			m.Ask = "For permanent access, ask"
			m.Button = page.Link{Text: "Request temporary access", URL: h.WithReturn(web.PathAccess + o.Name)}
		}
	}
}
