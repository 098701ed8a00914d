package login

import (
	"net/http"
	"slices"

	"github.com/iapmesh/iapmesh/node/login/internal/web"
	"github.com/iapmesh/iapmesh/node/session"
)

// PathClusters lists the Kubernetes clusters that the user of a cookie may open, as Clusters. It is on the
// sign-in host.
const PathClusters = web.PathClusters

// Clusters has a host for each route with `kubernetes`, sorted, with the port if that is not 443. A route that
// has only wildcard hosts is left out.
type Clusters struct {
	Hosts []string `json:"hosts"`
}

func (v *visit) clusters() error {
	token := session.ReadCookie(v.HTTP)
	s, err := v.AwaitSession(token)
	if err != nil {
		return err
	}
	found := Clusters{Hosts: []string{}}
	for _, r := range v.View.Config.Routes {
		if r.Kubernetes == nil {
			continue
		}
		a := v.application(r, web.Target{})
		a.at.URI = "/api" // kubectl's first request
		if a.at.Host != "" && v.mayOpen(a, s, token) {
			found.Hosts = append(found.Hosts, a.at.Host+v.Port)
		}
	}
	slices.Sort(found.Hosts)
	v.WriteJSON(http.StatusOK, "application/json", found)
	return nil
}
