package login

import (
	"net/http"
	"slices"

	"github.com/iapmesh/iapmesh/node/session"
)

// PathClusters lists the Kubernetes clusters that the user of a cookie may open, as Clusters. It is on the
// sign-in host.
const PathClusters = Prefix + "clusters"

// Clusters has a host for each route with `kubernetes`, sorted, with the port if that is not 443. A route that
// has only wildcard hosts is left out.
type Clusters struct {
	Hosts []string `json:"hosts"`
}

func (v *visit) clusters() error {
	token := session.ReadCookie(v.r)
	s, err := v.awaitSession(token)
	if err != nil {
		return err
	}
	found := Clusters{Hosts: []string{}}
	for _, r := range v.view.Config.Routes {
		if r.Kubernetes == nil {
			continue
		}
		a := v.application(r, target{})
		a.at.URI = "/api" // kubectl's first request
		if a.at.Host != "" && v.mayOpen(a, s, token) {
			found.Hosts = append(found.Hosts, a.at.Host+v.port)
		}
	}
	slices.Sort(found.Hosts)
	v.writeJSON(http.StatusOK, "application/json", found)
	return nil
}
