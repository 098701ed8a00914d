package resource

import (
	"fmt"
	"net/http"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/diag/finding"
	"github.com/iapmesh/iapmesh/policy"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// removals finds the addresses that lose their protection although nobody has edited a rule for them: a route
// is deleted or moves and another route takes over, or a forbid is deleted, alone or with its Policy.
type removals struct {
	before, after *Configuration

	losesForbid map[string]bool // by name of the Policy
	public      func() []*Route // the routes of after that allow anything without a sign-in
}

func newRemovals(before, after *Configuration) *removals {
	x := &removals{before: before, after: after, losesForbid: map[string]bool{}}
	for ref, d := range before.docs {
		if ref.Kind == "Policy" && after.docs[ref].Hash != d.Hash &&
			slices.ContainsFunc(before.Policy.ForbidsIn(ref.Name), x.isGone) {
			x.losesForbid[ref.Name] = true
		}
	}

	x.public = sync.OnceValue(func() []*Route {
		return slices.DeleteFunc(slices.Clone(after.Routes),
			func(r *Route) bool { return len(after.exposure(r).Permits()) == 0 })
	})
	return x
}

// takeover is an address that the route from served before the change, and that the route to serves after it.
// Both may be versions of the same route.
type takeover struct {
	from, to   *Route
	host, path string // the host is one of from's, and may be a wildcard
}

// isDeclared reports whether the new route was written for the address, as after a rename. Its own rules then
// say who has access, and becomesPublic reports on them.
func (t takeover) isDeclared() bool {
	return t.to.Name == t.from.Name || t.to.prefix() == t.path && slices.Contains(t.to.Hosts, t.host)
}

func (t takeover) place() string {
	if t.path == t.from.prefix() {
		return t.from.place(t.host)
	}
	return t.host + t.path
}

func (t takeover) objects() []string {
	routes := slices.Compact([]string{t.from.Name, t.to.Name})
	return append(diag.Route.Refs(routes...), diag.Address.Ref(t.place()))
}

func (x *removals) findings() (out finding.List) {
	for _, old := range x.before.Routes {
		forbids := x.deletedForbids(old)
		if len(forbids) == 0 && !x.vacates(old) {
			continue
		}

		for _, t := range x.takeovers(old) {
			if !t.isDeclared() {
				out = append(out, x.fallThrough(t)...)
			} else if len(forbids) > 0 {
				out = append(out, x.liftedForbid(t, forbids)...)
			}
		}
	}
	return out
}

// vacates reports whether a route gives up any of its addresses.
func (x *removals) vacates(old *Route) bool {
	now := x.after.Route(old.Name)
	return now == nil || now.prefix() != old.prefix() || !slices.Equal(now.Hosts, old.Hosts)
}

// isGone reports whether the change leaves no forbid with this ID.
func (x *removals) isGone(id string) bool {
	p, kept := x.after.Policy.Policy(id)
	return !kept || !p.Forbid
}

// deletedForbids returns the names of the policies that lose a forbid, and had a forbid on a route.
func (x *removals) deletedForbids(old *Route) []string {
	if len(x.losesForbid) == 0 {
		return nil
	}
	return x.before.Policy.Texts(old.Name, true, func(name string) bool { return x.losesForbid[name] })
}

// takeovers returns the routes that serve the addresses of old after the change. Besides the route for old's
// own path, these are the public wildcard routes for longer paths, which old has shadowed.
func (x *removals) takeovers(old *Route) (out []takeover) {
	paths := []string{old.prefix()}
	if x.vacates(old) {
		for _, r := range x.public() {
			if under(r.prefix(), old.prefix()) && !slices.Contains(paths, r.prefix()) {
				paths = append(paths, r.prefix())
			}
		}
	}

	for _, host := range old.Hosts {
		var seen []*Route
		for _, path := range paths {
			to := x.after.Match(host, path)
			if to != nil && !slices.Contains(seen, to) && x.before.Match(host, path) == old {
				seen = append(seen, to)
				out = append(out, takeover{from: old, to: to, host: host, path: path})
			}
		}
	}
	return out
}

// fallThrough reports on an address whose requests now go to a route with a shorter path or a wildcard.
func (x *removals) fallThrough(t takeover) finding.List {
	moved := fmt.Sprintf("its requests go to %s instead of %s", t.to.Ref(), t.from.Ref())
	if f := x.opening(t, moved, func(policy.Decision) bool { return true }); f != nil {
		return finding.List{f}
	}

	text := t.place() + " falls under different rules: " + moved
	return finding.List{finding.New(diag.FindingAddressRerouted, text, t.objects()...)}
}

// liftedForbid reports on an address where a deleted forbid of these policies denied anonymous requests.
func (x *removals) liftedForbid(t takeover, policies []string) finding.List {
	cause := fmt.Sprintf("%s loses the forbid in Policy/%s", t.from.Ref(), someOf(policies))
	f := x.opening(t, cause, func(d policy.Decision) bool { return slices.ContainsFunc(d.Policies, x.isGone) })
	if f == nil {
		return nil
	}

	f.Objects = append(f.Objects, diag.Policy.Refs(policies[:min(len(policies), maxNamed)]...)...)
	return finding.List{f}
}

// opening searches for an anonymous request to an address that was denied and is now allowed. It counts only
// the denials for which counts returns true. It returns nil if there is no such request. If the search is
// inconclusive, it compares the routes' rules instead, and so fails closed.
func (x *removals) opening(t takeover, cause string, counts func(policy.Decision) bool) *iapmeshv1.Finding {
	now := x.after.exposure(t.to)
	if len(now.Permits()) == 0 {
		return nil
	}

	base := x.firstRequest(t)
	slice := func(c *Configuration, route *Route) *policy.Slice {
		r := base
		route.Address(&r)
		return c.Policy.Slice(&r)
	}

	var example *policy.Request
	try := func(r *policy.Request) (more bool) {
		if x.before.Match(r.Host, r.Path) != t.from || x.after.Match(r.Host, r.Path) != t.to {
			return true
		}

		was := x.before.Decide(t.from, *r, nil)
		if !was.Allow && counts(was) && x.after.Decide(t.to, *r, nil).Allow {
			example = new(*r)
		}
		return example == nil
	}
	_, unproven := policy.Compare(base, slice(x.before, t.from), slice(x.after, t.to), try)

	var text string
	switch {
	case example != nil:
		if t.isDeclared() { // a forbid may have covered only a part of the route
			t.path = example.Path
		}
		text = fmt.Sprintf("%s becomes public: %s, so anyone can send %s without a sign-in", t.place(), cause,
			describeRequest(example, &base))
	case unproven != "" && len(widenedBy(now, x.before.exposure(t.from))) > 0:
		text = fmt.Sprintf("%s may become public: %s, and %s allows requests without a sign-in", t.place(), cause,
			someOf(now.Permits()))
	default:
		return nil
	}
	return finding.New(diag.FindingAddressPublic, text, t.objects()...)
}

// firstRequest returns the request from which the search starts. The search varies its time and source
// address, so their values are arbitrary.
func (x *removals) firstRequest(t takeover) policy.Request {
	r := policy.Request{Anonymous: true, Method: http.MethodGet, Host: t.from.Example(t.host), Path: t.path,
		SourceIP: netip.AddrFrom4([4]byte{192, 0, 2, 1}),
		Now:      time.Date(2030, time.January, 7, 12, 0, 0, 0, time.UTC)}
	if t.from.TCPPort() != "" {
		r.Method = http.MethodConnect
	}

	// Both configurations refuse a request from a region that they do not know.
	r.Region = "any"
	earlier := knownRegions(x.before, x.before.regions)
	for _, region := range knownRegions(x.after, x.after.regions) {
		if slices.Contains(earlier, region) {
			r.Region = region
			break
		}
	}
	return r
}

// describeRequest returns a text such as "GET /admin" or "GET /admin from 10.0.0.1".
func describeRequest(r, base *policy.Request) string {
	text := r.Method + " " + r.Path
	if port, tcp := strings.CutPrefix(r.Path, TunnelPrefix); tcp {
		text = "traffic to port " + port
	}
	if r.SourceIP != base.SourceIP {
		text += " from " + r.SourceIP.String()
	}
	return text
}
