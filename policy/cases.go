package policy

import (
	"iter"
	"net/http"
	"net/netip"
	"slices"
	"strings"
	"time"

	"github.com/cedar-policy/cedar-go/types"
	"github.com/cedar-policy/cedar-go/x/exp/ast"

	"github.com/iapmesh/iapmesh/internal/identity"
)

// maxCases bounds the requests by which one question is answered, and maxAllCases those of [Set.Cases].
const (
	maxCases    = 256
	maxAllCases = 2048
)

// Cases yields the request, and others that differ from it at the limits of the policies that can apply to
// its principal: both ends of each network and the addresses next to them, each beginning and end of a
// schedule in the next week, and so on. A change of the policies that matters shows in the answer to one of
// them, as far as their number allows and the policies compare with literals.
func (s *Set) Cases(r *Request) iter.Seq[*Request] {
	rt, why := s.admit(r)
	if why != "" {
		return slices.Values([]*Request{r})
	}
	return s.cases(r, rt.applicable(s.try(r, rt, needAll)), true)
}

// Named returns an identity for each group, user, e-mail address and domain that the policies of a route
// name, which has nothing but that. For a domain, the address is anybody@DOMAIN.
func (s *Set) Named(route string) (out []identity.Identity) {
	rt := s.routes[route]
	if rt == nil {
		return nil
	}
	groups := map[string]bool{}
	for _, r := range rt.rules() {
		groupsIn(r.tree, groups)
		for _, id := range r.who.ids() {
			if id.Type == typeUser {
				out = append(out, identity.Identity{Subject: string(id.ID)})
			}
		}
		for _, c := range r.tree.Conditions {
			texts, n := literals(c), clauseNeeds(c)
			if r.listsEmails(c) {
				texts = r.emails.written
			}
			for _, text := range texts {
				switch {
				case n&needEmail != 0 && cleanEmail(text) != "":
					out = append(out, identity.Identity{Email: text})
				case n&needDomain != 0 && cleanDomain(text) != "":
					out = append(out, identity.Identity{Email: "anybody@" + text})
				}
			}
		}
	}
	for _, group := range sortedKeys(groups) {
		out = append(out, identity.Identity{Groups: []string{group}})
	}
	return out
}

// change gives a request another value of one property.
type change func(*Request)

// cases yields the request, and others that differ from it where policies look: at the limits that these
// rules set. Those that differ in few properties come first. With all, it takes every limit, and not only
// one on each side of a condition.
func (s *Set) cases(r *Request, rules []*rule, all bool) iter.Seq[*Request] {
	most := maxCases
	if all {
		most = maxAllCases
	}
	return casesBy(r, most, func() [][]change {
		rt := s.routes[r.Route]
		return append(s.limits(r, rules, all), s.serverLimits(r, rules), rt.operationLimits(rules, needTool),
			rt.operationLimits(rules, needAccount))
	})
}

// casesBy yields the request, and its combinations with the values of some properties, at most so many.
func casesBy(r *Request, most int, limits func() [][]change) iter.Seq[*Request] {
	type begun struct {
		request Request
		next    int // property
	}
	return func(yield func(*Request) bool) {
		if first := *r; !yield(&first) {
			return
		}
		properties, n := limits(), 1
		for level := []begun{{*r, 0}}; len(level) > 0; {
			var deeper []begun
			for _, b := range level {
				for i := b.next; i < len(properties); i++ {
					for _, to := range properties[i] {
						c := begun{b.request, i + 1}
						to(&c.request)
						if n++; n > most || !yield(&c.request) {
							return
						}
						deeper = append(deeper, c)
					}
				}
			}
			level = deeper
		}
	}
}

// limits returns, for each property of a request, the values that the rules distinguish: first those of the
// method. It leaves out the operation and the server.
func (s *Set) limits(r *Request, rules []*rule, all bool) [][]change {
	var paths, addresses, signIns, times, regions, hosts, views []change
	methods, seen := s.methodsOf(r, rules), map[string]bool{}
	for _, rule := range rules {
		for _, c := range rule.tree.Conditions {
			n := clauseNeeds(c)
			if n&needContext&^needOperation == 0 {
				continue
			}
			for _, text := range literals(c) {
				if seen[text] {
					continue
				}
				seen[text] = true
				switch {
				case n&(needPath|needUnder) != 0 && checkPath(text) == "":
					paths = append(paths, toPath(text), toPath(strings.TrimSuffix(text, "/")+"/x"))
				case n&needIP != 0:
					addresses = append(addresses, toAddresses(text, all)...)
				case n&needActive != 0:
					times = append(times, s.scheduleTimes(text, r.Now, all)...)
				case n&needNow != 0:
					times = append(times, toInstant(text, r.Now)...)
				case n&(needAuthAge|needMFAAge) != 0:
					signIns = append(signIns, toSignIns(text)...)
				case n&needKeyringAge != 0:
					if d, err := time.ParseDuration(text); err == nil {
						views = append(views, func(r *Request) { r.KeyringAge = d + time.Millisecond })
					}
				case n&needAMR != 0:
					signIns = append(signIns, func(r *Request) {
						r.Principal.AMR = append(slices.Clone(r.Principal.AMR), text)
					})
				case n&needRegion != 0 && s.regions[text]:
					regions = append(regions, func(r *Request) { r.Region = text })
				case n&needMethod != 0:
					methods = append(methods, func(r *Request) { r.Method = text })
				case n&needHost != 0 && !s.routes[r.Route].operations.Servers:
					hosts = append(hosts, func(r *Request) { r.Host = text })
				}
			}
		}
	}
	if all {
		paths = append(paths, s.routes[r.Route].endpoints.limits(rules)...)
	}
	return [][]change{methods, paths, addresses, times, signIns, classLimits(r, rules), s.deviceLimits(r, rules),
		regions, hosts, views}
}

// classLimits returns each class of authentication that the rules name, and none. It leaves out what the
// request has.
func classLimits(r *Request, rules []*rule) (out []change) {
	if !r.hasSignIn() {
		return nil
	}
	var d Demands
	for _, rule := range rules {
		d.add(rule)
	}
	for _, class := range d.ACR {
		if !slices.Equal(r.Principal.ACR, []string{class}) {
			out = append(out, func(r *Request) { r.Principal.ACR = []string{class} })
		}
	}
	if len(d.ACR) > 0 && len(r.Principal.ACR) > 0 {
		out = append(out, func(r *Request) { r.Principal.ACR = nil })
	}
	return out
}

// deviceLimits returns a device of each authority, and none, if the rules look at it.
func (s *Set) deviceLimits(r *Request, rules []*rule) (out []change) {
	if !r.hasSignIn() || !slices.ContainsFunc(rules, func(r *rule) bool { return r.needs&needDevices != 0 }) {
		return nil
	}
	for _, authority := range s.deviceAuthorities {
		out = append(out, func(r *Request) { r.Principal.Device = &identity.Device{Authority: authority} })
	}
	if r.Principal.Device != nil {
		out = append(out, func(r *Request) { r.Principal.Device = nil })
	}
	return out
}

// otherMethod stands for the methods that have no action of their own. Proxies take only capital letters.
const otherMethod = "OTHER"

// methodsOf returns one method of each kind that the rules distinguish, but for that of the request.
func (s *Set) methodsOf(r *Request, rules []*rule) (out []change) {
	var kinds [][]bool
	add := func(method string) {
		var kind []bool
		for _, rule := range rules {
			kind = append(kind, rule.actions[actionNumber(method)])
		}
		if slices.ContainsFunc(kinds, func(other []bool) bool { return slices.Equal(kind, other) }) {
			return
		}
		if kinds = append(kinds, kind); len(kinds) > 1 {
			out = append(out, func(r *Request) { r.Method = method })
		}
	}
	add(r.Method)
	methods := append(actionNames[:actionOther:actionOther], otherMethod)
	if s.routes[r.Route].operations.Tools { // MCP has no others
		methods = []string{http.MethodGet, http.MethodPost, http.MethodDelete}
	}
	for _, name := range methods {
		add(name)
	}
	return out
}

func toPath(path string) change { return func(r *Request) { r.Path = path } }

// toAddresses returns the first address of a network, and the one before it; with all, also the last one, and
// the one after it.
func toAddresses(text string, all bool) (out []change) {
	network, err := parseRange(text)
	if err != nil {
		return nil
	}
	limits := []netip.Addr{network.Addr(), network.Addr().Prev()}
	if all {
		bytes := network.Addr().AsSlice()
		for bit := network.Bits(); bit < 8*len(bytes); bit++ {
			bytes[bit/8] |= 0x80 >> (bit % 8)
		}
		last, _ := netip.AddrFromSlice(bytes) // it has the length of an address
		limits = append(limits, last, last.Next())
	}
	for _, ip := range limits {
		if ip.IsValid() {
			out = append(out, func(r *Request) { r.SourceIP = ip })
		}
	}
	return out
}

// toInstant returns the last moment before a time that is to come, and the time itself.
func toInstant(text string, now time.Time) []change {
	at, err := parseInstant(text)
	if err != nil || !at.After(now) {
		return nil
	}
	return []change{func(r *Request) { r.Now = at.Add(-time.Millisecond) }, func(r *Request) { r.Now = at }}
}

// toSignIns returns a sign-in with a second factor that is as old as a policy allows, and one that is older.
func toSignIns(text string) (out []change) {
	limit, err := time.ParseDuration(text)
	if err != nil {
		return nil
	}
	for _, age := range []time.Duration{limit, limit + time.Millisecond} {
		out = append(out, func(r *Request) {
			r.Principal.AMR = append(slices.Clone(r.Principal.AMR), "mfa")
			r.Principal.AuthTime = r.Now.Add(-age)
		})
	}
	return out
}

// scheduleTimes returns the next minutes at which a schedule begins and ends; with all, those of a week.
func (s *Set) scheduleTimes(name string, now time.Time, all bool) (out []change) {
	for _, schedule := range s.schedules {
		if schedule.name != name {
			continue
		}
		for _, active := range []bool{true, false} {
			if at, ok := schedule.next(now, active); ok {
				out = append(out, func(r *Request) { r.Now = at })
			}
		}
		for from := now; all && from.Sub(now) < 7*24*time.Hour; {
			at, ok := schedule.next(from, !schedule.active(from))
			if !ok {
				break
			}
			out, from = append(out, func(r *Request) { r.Now = at }), at
		}
	}
	return out
}

// literals returns the texts and the names of entities in a clause.
func literals(c ast.ConditionType) (out []string) {
	ast.Inspect(ast.NewNode(c.Body), func(n ast.IsNode) bool {
		if v, ok := n.(ast.NodeValue); ok {
			switch v := v.Value.(type) {
			case types.String:
				out = append(out, string(v))
			case types.EntityUID:
				out = append(out, string(v.ID))
			}
		}
		return true
	})
	return out
}
