package portal

import (
	"slices"

	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/node/resource"
	requesttarget "github.com/iapmesh/iapmesh/node/resource/target"
	"github.com/iapmesh/iapmesh/node/signin/login/internal/accessrequest"
	"github.com/iapmesh/iapmesh/node/signin/login/internal/web"
	"github.com/iapmesh/iapmesh/node/signin/login/loginapi"
	"github.com/iapmesh/iapmesh/policy"
)

// offers returns the temporary groups that the user may request. found is the result of an empty search.
func (h *handler) offers(requests *accessrequest.Handler, found []application) []accessrequest.Offer {
	offers := requests.Offers()
	if len(offers) == 0 {
		return nil
	}

	evaluated := map[*resource.Route]application{}
	for _, a := range found {
		evaluated[a.Route] = a
	}
	for i, o := range offers {
		offers[i].Opens = h.opens(o.Name, evaluated)
	}
	return offers
}

// Opens returns the titles of the applications whose policies mention a temporary group, and that the
// signed-in user of a request could use as a member.
func Opens(req *web.Request, group string) []string {
	return newHandler(req, req.Who).opens(group, map[*resource.Route]application{})
}

// opens implements Opens. It adds the routes that it evaluates to evaluated. These include routes without a
// tile, such as Kubernetes clusters.
func (h *handler) opens(group string, evaluated map[*resource.Route]application) (titles []string) {
	for _, r := range h.View.Config.RoutesOf(group) {
		a, ok := evaluated[r]
		if !ok {
			a = h.anyAddress(r)
			evaluated[r] = a
		}
		if a.usableWith(group) || r.TCPPort() == "" && h.opensPart(a, group) {
			titles = append(titles, r.Called())
		}
	}
	return titles
}

// anyAddress evaluates a route, even one that has only wildcard hosts.
func (h *handler) anyAddress(r *resource.Route) application {
	a := h.application(r, web.Target{})
	if r.IsFleet() {
		return h.fleet(a, "")
	}

	if a.at.Host == "" {
		a.at.Host = r.Example(r.Hosts[0])
		if a.at.URI == "" {
			a.at.URI = rootOf(r)
		}
	}
	a.Access = h.access(a)
	return a
}

// usableWith reports whether the user could use the application as a member of a temporary group.
func (a application) usableWith(group string) bool {
	return a.usable() || slices.ContainsFunc(a.Access, func(access loginapi.Access) bool {
		return access.Request == group
	})
}

// opensPart reports whether a member of a temporary group could send any request to an HTTP application, such
// as a POST to one path.
func (h *handler) opensPart(a application, group string) bool {
	config := h.View.Config
	r := asMember(h.requestOf(a), identity.TemporaryPrefix+group)
	r.Path = a.at.Path()
	if a.Route.Address(&r) || !h.acceptsSession(a) {
		return false
	}

	reaches := func(r *policy.Request) bool { return config.Match(r.Host, r.Path) == a.Route }
	decide := func(r *policy.Request) policy.Decision {
		return requesttarget.Decide(config, a.Route, *r, h.View.HasProxy)
	}
	return len(config.Policy.AccessBy(&r, reaches, decide).Allow) > 0
}
