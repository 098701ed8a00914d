package policy

import (
	"slices"

	"github.com/cedar-policy/cedar-go/types"
	"github.com/cedar-policy/cedar-go/x/exp/ast"

	"github.com/iapmesh/iapmesh/internal/identity"
)

// RequireNaming closes every permit to each of the services, unless the permit names that service or one of
// its groups. The services keep what a route allows without a sign-in. Like [Set.Close], it must be called
// before the set is shared.
func (s *Set) RequireNaming(services []string, reason string) {
	if len(services) == 0 {
		return
	}

	unnamed := identity.Service(anySubject, nil)
	callers := map[string]func(*Request) bool{} // by permit, because many routes can share one
	for _, route := range s.compiled {
		public := s.Exposure(route)
		for _, id := range s.CallerExposure(route, unnamed, public).Permits() {
			if callers[id] == nil {
				callers[id] = s.notNamedBy(s.byID[id], services)
			}
			s.Close(route, Closing{Permits: []string{id}, Callers: callers[id], Reason: reason,
				SparesPublic: slices.Contains(public.Permits(), id)})
		}
	}
}

// notNamedBy returns a test for the requests of the services that a permit does not name. A name in an
// exception does not count.
func (s *Set) notNamedBy(permit *rule, services []string) func(*Request) bool {
	named := map[types.EntityUID]bool{}
	if !permit.short { // a short-form rule that admits an unnamed service names nobody
		for t := range formulaOf(permit).terms() {
			ast.Inspect(ast.NewNode(t.written), func(n ast.IsNode) bool {
				value, _ := n.(ast.NodeValue)
				if id, ok := value.Value.(types.EntityUID); ok && !t.negated {
					named[id] = true
				}
				return true
			})
		}
	}

	var subjects []string
	for _, name := range services {
		who := s.services[name]
		inNamedGroup := slices.ContainsFunc(who.Groups, func(g string) bool { return named[uid(typeGroup, g)] })
		if !inNamedGroup && !named[uid(typeService, name)] {
			subjects = append(subjects, who.Subject)
		}
	}
	return func(r *Request) bool { return slices.Contains(subjects, r.Principal.Subject) }
}

// allowsAnonymous reports whether a request would be allowed without a sign-in.
func (s *Set) allowsAnonymous(rt *route, r Request) bool {
	r.Principal, r.Anonymous = identity.Identity{}, true
	return s.evaluate(&r, rt).Allow
}
