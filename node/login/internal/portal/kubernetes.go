package portal

import (
	"net/http"
	"slices"

	"github.com/iapmesh/iapmesh/node/login/internal/web"
	"github.com/iapmesh/iapmesh/node/session"
)

// Clusters has a host for each route with `kubernetes`, sorted, with the port if that is not 443. A route that
// has only wildcard hosts is left out.
type Clusters struct {
	Hosts []string `json:"hosts"`
}

// ServeClusters lists the Kubernetes clusters that the user may open.
func ServeClusters(req *web.Request) error {
	h := &handler{req}
	token := session.ReadCookie(h.HTTP)
	s, err := h.AwaitSession(token)
	if err != nil {
		return err
	}
	found := Clusters{Hosts: []string{}}
	for _, r := range h.View.Config.Routes {
		if r.Kubernetes == nil {
			continue
		}
		a := h.application(r, web.Target{})
		a.at.URI = "/api" // kubectl's first request
		if a.at.Host != "" && h.mayOpen(a, s, token) {
			found.Hosts = append(found.Hosts, a.at.Host+h.Port)
		}
	}
	slices.Sort(found.Hosts)
	h.WriteJSON(http.StatusOK, "application/json", found)
	return nil
}
