package access

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/cluster/health"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/policy"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// Route is a summary of a route.
type Route struct {
	Name      string
	Title     string   // display title; defaults to Name
	Addresses []string // host and path, or host and port
	Upstreams []Upstream
	Who       string // who can access the route, according to its policies

	// NotEvaluated describes the resources that may affect Who, but are too new for this version.
	NotEvaluated []string
}

// Upstream is the state of an upstream as reported by the proxies.
type Upstream struct {
	URL       string    `json:"url"`
	Server    string    `json:"server,omitempty"` // server name, if the route is a fleet
	State     string    `json:"state"`            // Healthy, Failing or Unreported
	FailingOn []Failure `json:"failing_on,omitempty"`
	// UnreachableFrom lists the regions whose users cannot use the route because their link to the upstream's
	// region is broken. State still describes the application itself.
	UnreachableFrom []string `json:"unreachable_from,omitempty"`
}

// The states of an upstream.
const (
	Healthy    = "healthy"
	Failing    = "failing"
	Unreported = "unknown" // no proxy has reported success or failure
)

// Failure describes why a proxy cannot use an upstream.
type Failure struct {
	Node  string    `json:"node"`
	Error string    `json:"error"`
	Since time.Time `json:"since"`
}

// Routes lists all routes by name. A zone's editor may call it too, but sees every upstream as Unreported.
func (m *Mesh) Routes(ctx context.Context) ([]Route, error) {
	p, err := m.load(ctx)
	if fault.CodeOf(err) == diag.ErrorRoleRequired {
		if p, err = m.loadWith(ctx, nil); err == nil {
			return p.routes(nil), nil
		}
	}
	if err != nil {
		return nil, err
	}
	resp, err := iapmeshv1.NewClusterServiceClient(m.API).GetStatus(ctx,
		&iapmeshv1.GetStatusRequest{Summary: true})
	if err != nil {
		return nil, fault.FromStatus(err)
	}
	return p.routes(resp.Status), nil
}

func (p *meshInfo) routes(status *iapmeshv1.Status) []Route {
	upstreams := UpstreamsIn(status)

	out := make([]Route, 0, len(p.config.Routes))
	for _, doc := range p.decoded.Docs {
		r, ok := doc.Spec.(*resource.Route)
		if !ok {
			continue
		}

		gaps, who := p.decoded.Gaps.Affecting(r.Hosts...), "not evaluated"
		if !gaps.Hide(r.Hosts...) && len(r.Hosts) > 0 {
			who = whoMay(p.config.Policy.Terms(r.Name))
			if len(gaps) > 0 {
				who = "not proven: " + who
			}
		}
		out = append(out, Route{Name: r.Name, Title: r.Called(), Addresses: Addresses(r),
			Upstreams: upstreams(r), Who: who, NotEvaluated: gaps.Texts()})
	}

	slices.SortFunc(out, func(a, b Route) int { return strings.Compare(a.Name, b.Name) })
	return out
}

// Addresses returns a route's addresses, each as host and path or as host and port.
func Addresses(r *resource.Route) (out []string) {
	below := strings.TrimSuffix("/"+strings.Trim(r.Path, "/"), "/")
	if port := r.TCPPort(); port != "" {
		below = ":" + port
	}
	for _, host := range r.Hosts {
		out = append(out, host+below)
	}
	return out
}

// whoMay briefly describes whom a route's policies allow. `iapmesh access --route` shows the details.
func whoMay(terms []policy.Term) string {
	var who []string
	denials := 0
	for _, t := range terms {
		if t.Forbid {
			denials++
			continue
		}
		text := t.Who
		if len(t.When) > 0 {
			text += " (with conditions)"
		}
		if !slices.Contains(who, text) {
			who = append(who, text)
		}
	}

	switch {
	case len(who) == 0:
		return "nobody"
	case denials == 1:
		who = append(who, "1 policy denies")
	case denials > 1:
		who = append(who, fmt.Sprintf("%d policies deny", denials))
	}
	return strings.Join(who, "; ")
}

// UpstreamsIn returns a function that looks up a route's upstreams in a status. An upstream is Healthy only
// if it has responded to a proxy.
func UpstreamsIn(s *iapmeshv1.Status) func(*resource.Route) []Upstream {
	answering := health.Upstreams{}.Merge(s.GetAnsweringUpstreams())
	serves := slices.ContainsFunc(s.GetRegions(), func(r *iapmeshv1.RegionStatus) bool { return r.Serving > 0 })

	cutOff := map[[2]string][]string{} // source regions, by route and destination region
	for _, l := range s.GetLinks().GetLinks() {
		for _, route := range l.Routes {
			cutOff[[2]string{route, l.To}] = append(cutOff[[2]string{route, l.To}], l.From)
		}
	}

	return func(route *resource.Route) []Upstream {
		out := Upstreams(route, s.GetNodes())
		for i, u := range out {
			out[i].UnreachableFrom = cutOff[[2]string{route.Name, route.Upstreams[i].Region}]
			if u.State == Unreported && serves { // a summary status omits healthy proxies
				out[i].State = Healthy
			}
			if out[i].State == Healthy && !answering.Has(route.Name, u.URL) {
				out[i].State = Unreported
			}
		}
		return out
	}
}

// Upstreams returns the state of a route's upstreams from the nodes' reports. Here, Healthy only means that
// no proxy reports a failure. UpstreamsIn also considers whether an upstream has been tried.
func Upstreams(route *resource.Route, nodes []*iapmeshv1.NodeStatus) []Upstream {
	out := make([]Upstream, len(route.Upstreams))
	for i, u := range route.Upstreams {
		out[i] = Upstream{URL: strings.TrimSuffix(u.URL, "/"), Server: u.Server, State: Unreported}
		for _, n := range nodes {
			if !n.Live || !slices.Contains(n.Node.Roles, iapmeshv1.Role_ROLE_PROXY) {
				continue
			}

			for _, f := range n.Report.GetFailingUpstreams() {
				// If a fleet's servers reject the mesh's logins, they all count as failing.
				ofFleet := u.Server != "" && f.Code == diag.WarnUpstreamLogin
				if f.Route == route.Name && (f.Upstream == out[i].URL || ofFleet) {
					out[i].FailingOn = append(out[i].FailingOn, Failure{n.Node.Name, f.Error, f.Since.AsTime()})
				}
			}

			if len(out[i].FailingOn) > 0 {
				out[i].State = Failing
			} else if u.Server == "" { // proxies do not check individual fleet servers
				out[i].State = Healthy
			}
		}
	}
	return out
}

// Health returns the worst state among the upstreams, and a summary that counts the healthy ones and names
// the failing ones. Both results are empty if there are no upstreams. A broken link counts as Failing, and
// the summary then names the regions that are cut off.
func Health(all []Upstream) (state, text string) {
	var regions []string
	for _, u := range all {
		regions = append(regions, u.UnreachableFrom...)
	}

	state, text = applicationHealth(all)
	if len(regions) == 0 {
		return state, text
	}

	unreachable := "unreachable from " + health.Some(sorted(regions)) + " (broken link)"
	if state == Failing {
		unreachable += "; " + text
	}
	return Failing, unreachable
}

func applicationHealth(all []Upstream) (state, text string) {
	var failing []string
	count := map[string]int{}
	for _, u := range all {
		count[u.State]++
		if u.State == Failing {
			nodes := make([]string, len(u.FailingOn))
			for i, f := range u.FailingOn {
				nodes[i] = f.Node
			}
			if u.Server != "" {
				return Failing, "failing: logins (on " + strings.Join(nodes, ", ") + ")"
			}
			failing = append(failing, fmt.Sprintf("%s (on %s)", u.URL, strings.Join(nodes, ", ")))
		}
	}

	switch {
	case len(all) == 0:
		return "", ""
	case count[Unreported] == len(all):
		return Unreported, Unreported
	}

	state, text = Healthy, fmt.Sprintf("%d healthy", count[Healthy])
	if n := count[Unreported]; n > 0 {
		state, text = Unreported, fmt.Sprintf("%s, %d %s", text, n, Unreported)
	}
	if len(failing) > 0 {
		state, text = Failing, text+", failing: "+strings.Join(failing, ", ")
	}
	return state, text
}
