package policy

import (
	"maps"
	"slices"
	"strings"

	"github.com/cedar-policy/cedar-go/types"
	"github.com/cedar-policy/cedar-go/x/exp/ast"

	"github.com/iapmesh/iapmesh/internal/identity"
)

// An access review decides once for all users whom a route's policies cannot tell apart. This file finds what
// the policies can learn about a user beyond their groups.

// Audience describes how the policies of a route single out users, other than by their identity provider,
// their groups and the domain of their e-mail address.
type Audience struct {
	// Names are the subjects and e-mail addresses that the policies name.
	Names []string
	// Patterns match e-mail addresses. The key is the pattern in Cedar syntax.
	Patterns map[string]func(email string) bool
	// Opaque is set if a policy uses the address in another way, so that any two users may differ.
	Opaque bool
}

// Audience returns how the policies of a route single out users.
func (s *Set) Audience(route string) Audience {
	out := Audience{Patterns: map[string]func(string) bool{}}
	rt := s.routes[route]
	if rt == nil {
		return out
	}

	for _, b := range rt.buckets {
		out.Opaque = out.Opaque || b.userTests.opaque
		out.Names = slices.AppendSeq(out.Names, maps.Keys(b.userTests.names))
		for _, r := range b.rules {
			if r.emails != nil {
				out.Names = append(out.Names, r.emails.written...)
			}
		}
		for _, p := range b.userTests.patterns {
			out.Patterns[string(p.MarshalCedar())] = func(email string) bool {
				return p.Match(types.String(cleanEmail(email)))
			}
		}
	}
	return out
}

// userTests are the tests that some rules apply to a user's subject and e-mail address. The lists of the
// short form are not among them: see emailsKey.
type userTests struct {
	names    map[string]bool // subjects and addresses that are compared for equality
	patterns []types.Pattern // of addresses
	needs    needs           // within needUser
	opaque   bool            // see Audience
}

func (u *userTests) addName(name string) {
	if u.names == nil {
		u.names = map[string]bool{}
	}
	u.names[name] = true
}

// add adds the tests of a rule.
func (u *userTests) add(r *rule) {
	u.needs |= r.needs & needUser
	for _, id := range r.who.ids() {
		if id.Type == typeUser {
			u.addName(string(id.ID))
		}
	}

	for _, c := range r.tree.Conditions {
		ast.Inspect(ast.NewNode(c.Body), u.visit)
	}
}

// visit does not descend into a test that it understands, so any address that it reaches has another use.
func (u *userTests) visit(node ast.IsNode) (descend bool) {
	switch n := node.(type) {
	case ast.NodeValue:
		if id, ok := n.Value.(types.EntityUID); ok && id.Type == typeUser {
			u.addName(string(id.ID))
		}
	case ast.NodeTypeEquals:
		return !u.addComparison(n.Left, n.Right) && !u.addComparison(n.Right, n.Left)
	case ast.NodeTypeNotEquals:
		return !u.addComparison(n.Left, n.Right) && !u.addComparison(n.Right, n.Left)
	case ast.NodeTypeContains:
		set, ok := n.Left.(ast.NodeTypeSet)
		return !ok || !u.addComparison(n.Right, set.Elements...)
	case ast.NodeTypeLike:
		if isPrincipalEmail(n.Arg) {
			u.patterns = append(u.patterns, n.Value)
			return false
		}
	case ast.NodeTypeAccess:
		u.opaque = u.opaque || n.Value == "email"
	}
	return true
}

// addComparison reports whether operand is the user's address and all others are string literals, which it
// adds to the names.
func (u *userTests) addComparison(operand ast.IsNode, others ...ast.IsNode) bool {
	if !isPrincipalEmail(operand) {
		return false
	}

	for _, other := range others {
		text, ok := stringOf(other)
		if !ok {
			return false
		}
		u.addName(text)
	}
	return true
}

func isPrincipalEmail(n ast.IsNode) bool {
	read, ok := n.(ast.NodeTypeAccess)
	return ok && read.Value == "email" && isPrincipal(read.Arg)
}

// key is equal for users who get the same result from each test.
func (u *userTests) key(who *identity.Identity) (key string) {
	if u.names[who.Subject] {
		key = who.Subject
	}
	if u.needs != 0 {
		key += "\r" + u.emailKey(who.Email) + "\r" + u.emailKey(who.UnverifiedEmail)
	}
	return key
}

func (u *userTests) emailKey(email string) string {
	clean := cleanEmail(email)
	if clean == "" || u.opaque || u.names[clean] {
		return "=" + email
	}

	key := "@"
	if u.needs&needDomain != 0 {
		key = clean[strings.IndexByte(clean, '@'):]
	}
	for _, p := range u.patterns {
		key += " "
		if p.Match(types.String(clean)) {
			key += "*"
		}
	}
	return key
}
