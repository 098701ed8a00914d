package policy

import (
	"slices"

	"github.com/cedar-policy/cedar-go"

	"github.com/iapmesh/iapmesh/internal/identity"
)

// Closing keeps some of a route's permits from admitting some callers, without changing the permits.
type Closing struct {
	Permits []string            // policy IDs
	Callers func(*Request) bool // reads only Anonymous and Principal
	Reason  string              // names the callers, as in "accounts of gitlab"
	Code    string              // the finding code, if the permits are a mistake that status reports

	// Strangers, if not empty, limits the closing to the requests that one of these users would be allowed too.
	// A member of a group thus keeps what the route's rules give only to that group.
	Strangers []identity.Identity
	// SparesPublic limits the closing to the requests that would be denied without a sign-in.
	SparesPublic bool
}

// String describes the closing, as in "closed to accounts of gitlab (open_provider)".
func (c *Closing) String() string {
	if c.Code == "" {
		return "closed to " + c.Reason
	}
	return "closed to " + c.Reason + " (" + c.Code + ")"
}

// isTotal reports whether the closing applies to all requests of its callers.
func (c *Closing) isTotal() bool { return len(c.Strangers) == 0 && !c.SparesPublic }

// Close adds a closing to a route. It must be called before the set is shared, or used for anything other
// than an [Exposure]. After [Set.WithRoutes], it may be called only for the changed routes.
func (s *Set) Close(route string, c Closing) {
	rt := s.routes[route]
	if rt.closings == nil {
		rt.closings = map[cedar.PolicyID][]*Closing{}
	}
	for _, id := range c.Permits {
		rt.closings[cedar.PolicyID(id)] = append(rt.closings[cedar.PolicyID(id)], &c)
	}
}

// Closes reports whether a route has a permit that is closed to a caller, for at least some requests.
func (s *Set) Closes(route string, who identity.Identity) bool {
	applies := func(c *Closing) bool { return c.Callers(&Request{Principal: who}) }
	for _, closings := range s.routes[route].closings {
		if slices.ContainsFunc(closings, applies) {
			return true
		}
	}
	return false
}

// closingOf returns the closing that keeps a permit from admitting a request, or nil if there is none.
func (s *Set) closingOf(rt *route, permit *rule, r *Request) *Closing {
	for _, c := range rt.closings[permit.id] {
		asked := *r // a copy, so that the requests to other routes do not escape to the heap
		if c.Callers(&asked) && (len(c.Strangers) == 0 || s.allowsAny(rt, asked, c.Strangers)) &&
			(!c.SparesPublic || !s.allowsAnonymous(rt, asked)) {
			return c
		}
	}
	return nil
}

// allowsAny reports whether a request would be allowed for one of the users, had they signed in in the same
// way as the request's caller.
func (s *Set) allowsAny(rt *route, r Request, users []identity.Identity) bool {
	caller := r.Principal
	return slices.ContainsFunc(users, func(who identity.Identity) bool {
		r.Principal = who
		r.Principal.AuthTime, r.Principal.AMR, r.Principal.ACR = caller.AuthTime, caller.AMR, caller.ACR
		return s.evaluate(&r, rt).Allow
	})
}

// closedTo reports whether a permit admits none of a caller's requests.
func (rt *route) closedTo(permit *rule, caller *Request) bool {
	return slices.ContainsFunc(rt.closings[permit.id], func(c *Closing) bool {
		return c.isTotal() && c.Callers(caller)
	})
}

// partlyClosedTo reports whether a permit may fail to admit a caller although its conditions are true.
func (rt *route) partlyClosedTo(caller *Request) bool {
	for _, closings := range rt.closings {
		if slices.ContainsFunc(closings, func(c *Closing) bool { return !c.isTotal() && c.Callers(caller) }) {
			return true
		}
	}
	return false
}
