package policy

import (
	"net/netip"
	"slices"
	"sync"

	"github.com/cedar-policy/cedar-go"
	publicast "github.com/cedar-policy/cedar-go/ast"
	"github.com/cedar-policy/cedar-go/types"
	"github.com/cedar-policy/cedar-go/x/exp/ast"

	"github.com/iapmesh/iapmesh/internal/wire/forwarded"
)

// If a request has Request.Forwarding, its source is a proxy that nobody vouches for. What a test of the
// address then means depends on whether passing the test grants access, as in an allow or in "forbid unless",
// or restricts it, as in a deny or in "permit unless":
//
//	source     granting test     restricting test
//	internal   fails             passes
//	public     uses the source   passes for the source, or for any forwarded address
//
// An internal source is probably a load balancer, whose address says nothing about the client. A public
// source may be an office's forward proxy, whose address is the one that rules name.

// addressMode says how one evaluation treats the tests of the address.
type addressMode uint8

const (
	addressKnown     addressMode = iota
	addressUnknown               // every test has the result that gives less access
	addressFavorable             // every test has the result that gives more access; only explains denials
	addressForwarded             // restricting tests also try client.forwarded
	addressModes
)

// client is what one evaluation assumes about the client behind Request.SourceIP.
type client struct {
	mode      addressMode
	forwarded netip.Addr
}

// forwardedAttribute holds client.forwarded in context.session. It is not in the schema, so only rewritten
// rules can read it.
const forwardedAttribute = "forwarded ip"

const unknownAddressNote = " (the client's address is not known)"

// ReadsSourceIP reports whether any of a route's policies tests the client's address.
func (s *Set) ReadsSourceIP(route string) bool {
	return s != nil && s.routes[route] != nil && s.routes[route].readsIP
}

// withClient returns the request to evaluate in place of r. If there are several forwarded addresses, it
// picks the first that is denied.
func (s *Set) withClient(r *Request, rt *route) *Request {
	if !rt.readsIP || !r.Forwarding.Present() {
		return r
	}

	out := *r
	out.client = client{mode: addressUnknown}
	if forwarded.IsInternal(r.SourceIP.Unmap()) {
		return &out
	}

	addresses := r.Forwarding.Addresses()
	if len(addresses) > forwarded.MaxAddresses {
		return &out
	}

	out.client = client{}
	if len(addresses) == 0 || !s.decide(&out, rt).Allow {
		return &out
	}
	for _, address := range addresses {
		out.client = client{addressForwarded, address}
		if !s.decide(&out, rt).Allow {
			return &out
		}
	}
	out.client = client{}
	return &out
}

// blameClient adds to a denial whether the forwarding headers caused it. r is a result of withClient.
func (s *Set) blameClient(r *Request, rt *route, d Decision) Decision {
	if r.client.mode == addressForwarded {
		d.Reason += "; the request was forwarded for " + r.client.forwarded.String()
		return d
	}

	favorable := *r
	favorable.client.mode = addressFavorable
	if s.decide(&favorable, rt).Allow {
		d.UnknownAddress = true
		d.Reason += "; the client's address is not known, because " + r.SourceIP.String() +
			" forwarded the request: a load balancer must be in trusted_proxies, and send X-Forwarded-For"
	}
	return d
}

// varyAddress prepares the rule's variants for each addressMode. inner is the rule's compiled policy. The
// variants are compiled on first use, because most meshes never need them.
func (r *rule) varyAddress(inner ast.Policy) {
	if r.needs&needIP == 0 {
		return
	}

	r.byAddress = sync.OnceValue(func() (variants [addressModes]*rule) {
		for mode := addressUnknown; mode < addressModes; mode++ {
			variant, policy := *r, inner
			policy.Conditions = make([]ast.ConditionType, len(inner.Conditions))
			for i, c := range inner.Conditions {
				policy.Conditions[i] = ast.ConditionType{Condition: c.Condition, Body: mode.clause(r, c)}
			}

			variant.cedar = cedar.NewPolicyFromAST((*publicast.Policy)(&policy))
			(&respeller{paths: map[string]bool{}}).rule(&variant, &policy)
			variants[mode] = &variant
		}
		return variants
	})
}

// clause returns the body that replaces a clause of r in this mode.
func (m addressMode) clause(r *rule, c ast.ConditionType) ast.IsNode {
	if m == addressKnown {
		return c.Body
	}
	return m.rewrite(c.Body, r.forbid == (c.Condition == ast.ConditionWhen))
}

// rewrite replaces the tests of the address in a Boolean expression. restricts says whether the caller gets
// less access if the expression is true.
func (m addressMode) rewrite(n ast.IsNode, restricts bool) ast.IsNode {
	if !readsIP(n) {
		return n
	}

	both := func(left, right ast.IsNode) ast.BinaryNode {
		return ast.BinaryNode{Left: m.rewrite(left, restricts), Right: m.rewrite(right, restricts)}
	}
	switch v := n.(type) {
	case ast.NodeTypeAnd:
		return ast.NodeTypeAnd{BinaryNode: both(v.Left, v.Right)}
	case ast.NodeTypeOr:
		return ast.NodeTypeOr{BinaryNode: both(v.Left, v.Right)}
	case ast.NodeTypeNot:
		return ast.Not(ast.NewNode(m.rewrite(v.Arg, !restricts))).AsIsNode()
	case ast.NodeTypeNotEquals:
		return m.rewrite(ast.Not(ast.NewNode(ast.NodeTypeEquals(v))).AsIsNode(), restricts)
	case ast.NodeTypeIfThenElse:
		return m.rewriteIf(v, restricts)
	}

	switch {
	case m != addressForwarded:
		return ast.Boolean(restricts == (m == addressUnknown)).AsIsNode()
	case !restricts:
		return n
	}

	other := forForwarded(n)
	if readsIP(other) { // the test reads the address in an unusual way, so fail closed
		return ast.True().AsIsNode()
	}
	return ast.NewNode(n).Or(ast.NewNode(other)).AsIsNode()
}

// rewriteIf is rewrite for an if expression. If its condition tests the address, the client could be in
// either branch.
func (m addressMode) rewriteIf(v ast.NodeTypeIfThenElse, restricts bool) ast.IsNode {
	v.Then, v.Else = m.rewrite(v.Then, restricts), m.rewrite(v.Else, restricts)
	if !readsIP(v.If) {
		return v
	}

	then, otherwise := ast.NewNode(v.Then), ast.NewNode(v.Else)
	switch {
	case m == addressForwarded: // as "a && then || !a && else"
		condition := ast.NewNode(v.If)
		holds, fails := m.rewrite(v.If, restricts), m.rewrite(ast.Not(condition).AsIsNode(), restricts)
		return ast.NewNode(holds).And(then).Or(ast.NewNode(fails).And(otherwise)).AsIsNode()
	case restricts == (m == addressUnknown):
		return then.Or(otherwise).AsIsNode()
	}
	return then.And(otherwise).AsIsNode()
}

// forForwarded returns a test such as context.session.ip.isInRange(…) with the forwarded address as its
// operand.
func forForwarded(n ast.IsNode) ast.IsNode {
	switch v := n.(type) {
	case ast.NodeTypeAccess:
		if v.Value == "ip" {
			v.Value = types.String(forwardedAttribute)
		}
		return v
	case ast.NodeTypeEquals:
		v.Left, v.Right = forForwarded(v.Left), forForwarded(v.Right)
		return v
	case ast.NodeTypeContains:
		v.Right = forForwarded(v.Right)
		return v
	case ast.NodeTypeExtensionCall:
		v.Args = slices.Clone(v.Args)
		for i, arg := range v.Args {
			v.Args[i] = forForwarded(arg)
		}
		return v
	}
	return n
}

func readsIP(n ast.IsNode) bool { return clauseNeeds(ast.ConditionType{Body: n})&needIP != 0 }
