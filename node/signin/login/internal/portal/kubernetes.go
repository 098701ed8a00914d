package portal

import (
	"net/http"
	"slices"

	"github.com/iapmesh/iapmesh/node/signin/login/internal/web"
	"github.com/iapmesh/iapmesh/node/signin/login/loginapi"
	"github.com/iapmesh/iapmesh/node/signin/session"
)

// ServeClusters lists the Kubernetes clusters that the user may open.
func ServeClusters(req *web.Request) error {
	s, err := req.AwaitSession(session.ReadCookie(req.HTTP))
	if err != nil {
		return err
	}

	h := newHandler(req, s.Identity)
	found := loginapi.Clusters{Hosts: []string{}}
	for _, r := range h.View.Config.Routes {
		if r.Kubernetes == nil {
			continue
		}
		a := h.application(r, web.Target{})
		a.at.URI = "/api" // kubectl's first request
		if a.at.Host != "" {
			a.Access = h.access(a)
		}
		if a.usable() {
			found.Hosts = append(found.Hosts, a.at.Host+h.Port)
		}
	}

	slices.Sort(found.Hosts)
	h.WriteJSON(http.StatusOK, "application/json", found)
	return nil
}
