package policy

import (
	"slices"

	"github.com/cedar-policy/cedar-go"
	"github.com/cedar-policy/cedar-go/x/exp/ast"

	"github.com/iapmesh/iapmesh/internal/text/names"
)

// OwnAccount is what rules call the personal account of a user. No route can list an account of this name.
//
// Only a permit that names it grants it, so that a rule for all accounts, or for a prefix, means what it did
// before the route had personal accounts. A forbid that does not name it also holds for the real name.
const OwnAccount = "(own)"

// namesOwnAccount reports whether the rule compares the account with OwnAccount.
func (r *rule) namesOwnAccount() bool {
	return slices.ContainsFunc(r.accounts.tests, func(t nameTest) bool {
		return slices.Contains(t.names, OwnAccount)
	})
}

// withholds reports whether the rule is a permit that does not count for an operation, whatever it says.
func (r *rule) withholds(op Operation) bool {
	return op.Account == OwnAccount && !r.forbid && !r.namesOwnAccount()
}

// ownAccountMiss is what a permit lacks that withholds the account.
func ownAccountMiss() miss {
	other := ast.Context().Access("account").NotEqual(ast.String(OwnAccount))
	return miss{ownAccount: true,
		clause: ast.ConditionType{Condition: ast.ConditionWhen, Body: other.AsIsNode()}}
}

// readsRealName reports whether the rule is a forbid that is also held against Operation.OwnName.
func (r *rule) readsRealName() bool {
	return r.forbid && r.needs&needAccount != 0 && !r.namesOwnAccount()
}

// byRealName returns a request for a personal account as one for the account of that name; nil for others.
func byRealName(r *Request) *Request {
	if r.Operation.Account != OwnAccount || r.Operation.OwnName == "" {
		return nil
	}
	named := *r
	named.Operation = Operation{Account: r.Operation.OwnName}
	return &named
}

// refusesRealName holds some of the candidates against the real name of a personal account.
func (s *Set) refusesRealName(r *Request, request cedar.Request, n needs, tmp *scratch) (Decision, bool) {
	named := byRealName(r)
	if named == nil {
		return Decision{}, false
	}
	forbids := slices.DeleteFunc(slices.Clone(tmp.candidates), func(r *rule) bool { return !r.readsRealName() })
	request.Context = s.buildContext(named, n, tmp)
	d := s.conclude(cedar.Authorize(&forbids, &tmp.entities, request))
	return d, len(d.Policies) > 0
}

// isNobodysOwn reports whether a search must not try a name as a personal account. One that is near to a
// listed account is more likely a slip, so it gets a warning.
func (x *search) isNobodysOwn(name string) bool {
	near := func(listed string) bool { return names.Near(name, listed) }
	return !x.at.CanBeOwn(name) || !x.loose && slices.ContainsFunc(x.at.Accounts, near)
}

// ReadsRealNames reports whether the answers of a route can depend on the name of a personal account.
func (s *Set) ReadsRealNames(route string) bool {
	rt := s.routes[route]
	return rt != nil && slices.ContainsFunc(rt.buckets, func(b *bucket) bool { return b.readsRealNames })
}
