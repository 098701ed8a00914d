package proxy

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/iapmesh/iapmesh/cluster/health"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/node/proxy/clientaddr"
	"github.com/iapmesh/iapmesh/node/proxy/upstream"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const (
	// reviewEvery is the minimum interval between reviews of the secrets, because each review decrypts them.
	reviewEvery = 5 * time.Second
	// maxCauses limits the number of separate warnings. It leaves room in a report for one more warning that
	// summarizes the rest.
	maxCauses = 15
)

// need is a resource that this node must have in order to serve certain routes, such as a secret.
type need struct{ use, secret string }

// needsSpool is the need for free space in the audit log.
var needsSpool = need{use: "spool"} // never modified

// needs tracks what the served routes need, and which needs are unmet. The zero value is ready to use.
type needs struct {
	mu       sync.Mutex // guards all fields
	view     *state.View
	reviewed time.Time
	routes   map[need][]string // sorted
	missing  map[need]upstream.Failure
}

// Warnings reports why this node would currently refuse the users of some routes, even if no request has
// arrived: a secret is unusable, or the audit log cannot be written. Routes with the same cause share a
// warning. It also reports routes whose requests were recently shed or ran into a loop, and routes whose
// rules mistake a load balancer's address for the user's.
func (p *Proxy) Warnings() (out []*iapmeshv1.Warning) {
	view, now, n := p.cfg.Views.Load(), p.cfg.Now(), &p.needs
	if view == nil {
		return nil
	}

	n.mu.Lock()
	defer n.mu.Unlock()
	if n.view != view && (n.view == nil || now.Sub(n.reviewed).Abs() >= reviewEvery) {
		p.review(view, now)
	}
	if len(n.routes[needsSpool]) > 0 {
		n.note(needsSpool, p.cfg.Spool.Healthy(), now)
	}

	var rest, restSecrets []string
	for _, of := range slices.SortedFunc(maps.Keys(n.missing), func(a, b need) int {
		return cmp.Or(cmp.Compare(a.secret, b.secret), cmp.Compare(a.use, b.use))
	}) {
		switch f := n.missing[of]; {
		case now.Sub(f.Since) < failingFor: // a secret may be set just after its route
		case len(out) == maxCauses:
			rest, restSecrets = append(rest, n.routes[of]...), append(restSecrets, of.secret)
		default:
			w := health.RouteWarning(n.routes[of], f.Err.Error())
			w.Code, w.Since = diag.WarnRouteAudit, state.Stamp(f.Since)
			if of != needsSpool { // list the secret before the other routes, in case the list is truncated
				w.Code, w.Objects = diag.WarnRouteSecret, slices.Insert(w.Objects, 1, diag.Secret.Ref(of.secret))
			}
			out = append(out, w)
		}
	}

	if len(rest) > 0 {
		slices.Sort(rest)
		w := health.RouteWarning(slices.Compact(rest), "additional secrets cannot be used")
		w.Code, w.Objects = diag.WarnRouteSecret, append(w.Objects, diag.Secret.Refs(restSecrets...)...)
		out = append(out, w)
	}

	out = append(out, clientaddr.RuleWarnings(view.Config, p.UntrustedForwarders())...)
	return append(out, p.loadWarnings(now)...)
}

// review decrypts each secret that a served route needs on this node, as a request would. The caller must
// hold p.needs.mu.
func (p *Proxy) review(view *state.View, now time.Time) {
	n := &p.needs
	n.view, n.reviewed, n.routes = view, now, map[need][]string{}
	for _, rp := range p.served() {
		name := rp.route.Name
		if !rp.route.ServeUnrecorded() {
			n.routes[needsSpool] = append(n.routes[needsSpool], name)
		}
		for of, open := range p.secretsOf(rp, view) {
			if n.routes[of] == nil {
				n.note(of, open(), now)
			}
			n.routes[of] = append(n.routes[of], name)
		}
	}

	maps.DeleteFunc(n.missing, func(of need, _ upstream.Failure) bool { return n.routes[of] == nil })
}

// secretsOf returns a check function for each secret that this node sends to a route's application. A node
// that only relays the route to another region needs no secrets.
func (p *Proxy) secretsOf(rp *routePlan, view *state.View) map[need]func() error {
	if len(rp.members) == 0 {
		return nil
	}

	out := map[need]func() error{}
	for _, m := range rp.members {
		if secret := m.ClientCertificate; secret != "" {
			out[need{"certificate", secret}] = func() error {
				_, err := p.certificate(secret)
				return err
			}
		}
	}
	for _, s := range rp.secrets {
		out[need{"header", s.secret}] = func() error {
			_, err := s.open(p, view.Keyring)
			return err
		}
	}
	for role, secret := range rp.route.AccountSecrets() {
		out[need{"password", secret}] = func() error {
			if _, err := p.regionSecret(secret); err != nil {
				return fmt.Errorf("the password of role %s: %w", role, err)
			}
			return nil
		}
	}

	return out
}

// note records whether a need is met, and since when it has been unmet. The caller must hold n.mu.
func (n *needs) note(of need, err error, now time.Time) {
	if err == nil {
		delete(n.missing, of)
		return
	}
	if n.missing == nil {
		n.missing = map[need]upstream.Failure{}
	}
	n.missing[of] = upstream.Failure{Since: cmp.Or(n.missing[of].Since, now), Err: err}
}
