package policy

import (
	"maps"
	"slices"
	"strings"

	"github.com/cedar-policy/cedar-go/types"
	"github.com/cedar-policy/cedar-go/x/exp/ast"

	"github.com/iapmesh/iapmesh/internal/identity"
)

// An access review makes one decision for each set of users that a route's policies cannot distinguish. This
// file determines what the policies can learn about a user other than their groups.

// Audience describes how a route's policies distinguish users, other than by identity provider, group or
// email domain.
type Audience struct {
	// Names lists the subjects and email addresses that the policies mention.
	Names []string
	// Patterns holds a matcher for each email address pattern, keyed by the pattern in Cedar syntax.
	Patterns map[string]func(email string) bool
	// Opaque is set if a policy uses the email address in any other way. Any two users may then get different
	// decisions.
	Opaque bool
}

// Audience describes how a route's policies distinguish individual users.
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

// GroupPermit is a permit that refers to groups.
type GroupPermit struct {
	Policy string // policy ID
	Groups []string
}

// GroupPermits returns the permits of a route that refer to both users and groups, by each subject and each
// lowercase email address that they name. A permit may name a user in order to exclude them.
func (s *Set) GroupPermits(route string) map[string][]GroupPermit {
	rt := s.routes[route]
	if rt == nil {
		return nil
	}

	out := map[string][]GroupPermit{}
	for _, r := range rt.rules() {
		groups := map[string]bool{}
		groupsIn(r.tree, groups)
		if r.tree.Effect != ast.EffectPermit || len(groups) == 0 {
			continue
		}

		var users userTests
		users.add(r)
		if r.emails != nil {
			for _, email := range r.emails.written {
				users.addName(cleanEmail(email))
			}
		}
		permit := GroupPermit{Policy: string(r.id), Groups: sortedKeys(groups)}
		for name := range users.names {
			out[name] = append(out[name], permit)
		}
	}
	delete(out, "")
	return out
}

// userTests holds the tests that a set of rules applies to a user's subject and email address. It excludes
// short-form email lists, which emailsKey handles.
type userTests struct {
	names    map[string]bool // subjects and addresses that are compared for equality
	patterns []types.Pattern // patterns that addresses are matched against
	needs    needs           // a subset of needUser
	opaque   bool            // see Audience.Opaque
}

func (u *userTests) addName(name string) {
	if u.names == nil {
		u.names = map[string]bool{}
	}
	u.names[name] = true
}

// add records the tests that a rule applies to a user's subject and email address.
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

// visit records the tests in one AST node. It does not descend into a test that it recognizes, so any email
// access that it reaches is an unrecognized use, and sets opaque.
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

// addComparison reports whether operand is the user's email address and all of others are string literals. It
// adds those literals to u.names.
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

// key returns a string that is equal for users who get the same result from every test.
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
