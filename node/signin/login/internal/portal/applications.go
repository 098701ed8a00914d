package portal

import (
	"cmp"
	"errors"
	"net/http"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/shell"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/resource/routetext"
	"github.com/iapmesh/iapmesh/node/signin/login/internal/accessrequest"
	"github.com/iapmesh/iapmesh/node/signin/login/internal/web"
	"github.com/iapmesh/iapmesh/node/signin/login/loginapi"
	"github.com/iapmesh/iapmesh/node/signin/session"
	"github.com/iapmesh/iapmesh/node/signin/stalegroups"
)

// ServeApplications serves the portal's list as JSON, for "iapmesh get applications".
func ServeApplications(req *web.Request, requests *accessrequest.Handler) error {
	s, err := req.AwaitSession(session.ReadCookie(req.HTTP))
	if fault.Is(err, fault.Unauthenticated) && !errors.Is(err, session.ErrBlocked) {
		return web.Failure{Kind: fault.Unauthenticated, Title: "Your session has ended", Err: err}
	}
	if err != nil {
		return err
	}

	req.Who = s.Identity
	h := newHandler(req, s.Identity)
	found, _ := h.search("")

	list := loginapi.Applications{Applications: make([]loginapi.Application, len(found)),
		Incomplete: stalegroups.Anywhere(h.View, &s.Identity)}
	var ssh []string
	for i, a := range found {
		list.Applications[i] = a.describe()
		if a.Gateway() == resource.SchemeSSH {
			ssh = append(ssh, a.Address)
		}
	}
	if len(ssh) > 0 {
		list.SSHSetup = routetext.SSHSetup(ssh...)
	}
	for _, o := range h.offers(requests, found) {
		list.Groups = append(list.Groups, describeOffer(o))
	}

	h.WriteJSON(http.StatusOK, "application/json", list)
	return nil
}

func (a application) describe() loginapi.Application {
	out := loginapi.Application{Name: a.Name, Title: a.Title, Description: a.Description, Address: a.Address,
		Setup: a.Setup(), Note: a.Note(), Access: a.Access}
	switch {
	case a.TCPPort() != "":
		out.Type = cmp.Or(a.Gateway(), loginapi.TypeTCP)
	case a.MCP != nil:
		out.Type, out.URL = loginapi.TypeMCP, a.URL
	default:
		out.Type, out.URL = loginapi.TypeWeb, a.URL
	}
	if a.Postgres != nil {
		out.Databases = a.Postgres.Databases
	}
	return out
}

func describeOffer(o accessrequest.Offer) loginapi.Group {
	g := loginapi.Group{Name: o.Name, Description: o.Description, Emergency: o.SelfApproval, Opens: o.Opens,
		Command: shell.Join("iapmesh", "request", o.Name, "--reason", "REASON")}
	if o.Member != "" {
		g.State = loginapi.RequestApproved
	} else if o.Open != "" {
		g.State = loginapi.RequestOpen
	}
	return g
}

// Setup returns the command that the user runs once before the first connection, or "".
func (a application) Setup() string {
	if a.Gateway() != resource.SchemeSSH {
		return ""
	}
	return routetext.SSHSetup(a.Address)
}

// Note says how to adapt or continue the application's commands. It may be empty.
func (a application) Note() string {
	needsName := func(access loginapi.Access) bool { return isPattern(access.Servers[0]) }
	switch {
	case a.Postgres != nil && len(a.Postgres.Databases) == 0:
		return "Replace " + routetext.DefaultDatabase + " with your database."
	case a.Postgres != nil && len(a.Postgres.Databases) > 1:
		return "Databases: " + strings.Join(a.Postgres.Databases, ", ")
	case strings.HasPrefix(a.Address, "*") && slices.ContainsFunc(a.Access, needsName):
		return "Replace " + serverPlaceholder + " to name a server."
	case a.TCPPort() == "" || a.Gateway() != "":
		return ""
	}

	if local := routetext.Connect(a.Route, a.at.Host).Local; local != "" {
		return "While it runs, connect your client to " + local + "."
	}
	return "To choose the account, add NAME@ before the host."
}
