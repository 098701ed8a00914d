package proxy

import (
	"sync/atomic"
	"time"

	"github.com/iapmesh/iapmesh/cluster/fleet/traffic"
	"github.com/iapmesh/iapmesh/cluster/health"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/node/proxy/internal/shed"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// warnFor is how long a warning remains after the last request that was shed or ran into a loop.
const warnFor = 45 * time.Second

// routeLoad is the state of a route that outlives configuration changes.
type routeLoad struct {
	waiting      shed.Route
	shed, looped lastSeen
	history      traffic.History
}

// loadOf returns the state of a route for a new plan. The caller holds p.mu.
func (p *Proxy) loadOf(route string) *routeLoad {
	if current := p.plan.Load(); current != nil {
		if rp := current.routes[current.view.Config.Route(route)]; rp != nil {
			return rp.load
		}
	}
	return &routeLoad{history: traffic.History{Since: p.cfg.Now()}}
}

// lastSeen records the time of the most recent occurrence of an event.
type lastSeen struct{ unixNano atomic.Int64 }

func (l *lastSeen) note(now time.Time) { l.unixNano.Store(now.UnixNano()) }

func (l *lastSeen) recent(now time.Time) bool {
	at := l.unixNano.Load()
	return at != 0 && now.Sub(time.Unix(0, at)).Abs() < warnFor
}

// loadWarnings returns a warning for each route whose requests were recently shed or ran into a loop.
func (p *Proxy) loadWarnings(now time.Time) (out []*iapmeshv1.Warning) {
	current := p.plan.Load()
	if current == nil {
		return nil
	}

	for _, rp := range current.ordered {
		switch route := rp.route; {
		case rp.load.looped.recent(now):
			w := health.RouteWarning([]string{route.Name}, "its requests are caught in a forwarding "+
				"loop because an upstream points back to the mesh. Point the upstream at the application itself")
			w.Code = diag.WarnRouteLoop
			out = append(out, w)
		case rp.load.shed.recent(now):
			out = append(out, &iapmeshv1.Warning{
				Kind: iapmeshv1.WarningKind_WARNING_KIND_UPSTREAM, Subject: route.Name, Code: diag.WarnUpstreamOverloaded,
				Text: "route " + route.Name + " is overloaded: too many requests are waiting for its upstream or for " +
					"slow clients, or too many streams are open. The excess is shed with 503, and transfers may be " +
					"interrupted. Check the application. If it is healthy, add proxies, or raise their limits on " +
					"memory and open files",
			})
		}
	}
	return out
}
