package policy

import (
	"slices"

	"github.com/cedar-policy/cedar-go"
	"github.com/cedar-policy/cedar-go/x/exp/ast"

	"github.com/iapmesh/iapmesh/internal/text/names"
)

// OwnAccount is the name by which rules refer to a user's personal account. No route can list an account with
// this name.
//
// Only a permit that names OwnAccount explicitly grants it, so that enabling personal accounts does not widen
// a rule for all accounts or for a prefix. A forbid that does not name it also applies to the account's real
// name.
const OwnAccount = "(own)"

// namesOwnAccount reports whether the rule compares the account with OwnAccount.
func (r *rule) namesOwnAccount() bool {
	return slices.ContainsFunc(r.accounts.tests, func(t nameTest) bool {
		return slices.Contains(t.names, OwnAccount)
	})
}

// withholds reports whether r is a permit that must be ignored for op, because op uses the personal account
// and r does not name it.
func (r *rule) withholds(op Operation) bool {
	return op.Account == OwnAccount && !r.forbid && !r.namesOwnAccount()
}

// ownAccountMiss returns the unmet condition of a permit that does not name the personal account.
func ownAccountMiss() miss {
	other := ast.Context().Access("account").NotEqual(ast.String(OwnAccount))
	return miss{ownAccount: true,
		clause: ast.ConditionType{Condition: ast.ConditionWhen, Body: other.AsIsNode()}}
}

// readsRealName reports whether r is a forbid that is also evaluated against Operation.OwnName.
func (r *rule) readsRealName() bool {
	return r.forbid && r.needs&needAccount != 0 && !r.namesOwnAccount()
}

// byRealName returns a copy of r in which the personal account is replaced with its real name. It returns nil
// if r is not for a personal account.
func byRealName(r *Request) *Request {
	if r.Operation.Account != OwnAccount || r.Operation.OwnName == "" {
		return nil
	}
	named := *r
	named.Operation = Operation{Account: r.Operation.OwnName}
	return &named
}

// refusesRealName evaluates the candidate forbids against the real name of a personal account, and reports
// whether one of them denies the request.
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

// cannotBeOwn reports whether a search must not try name as a personal account. A name that is similar to a
// listed account is more likely a typo, and should get a warning.
func (x *search) cannotBeOwn(name string) bool {
	near := func(listed string) bool { return names.Near(name, listed) }
	return !x.at.CanBeOwn(name) || !x.loose && slices.ContainsFunc(x.at.Accounts, near)
}

// ReadsRealNames reports whether a route's decisions can depend on the real name of a personal account.
func (s *Set) ReadsRealNames(route string) bool {
	rt := s.routes[route]
	return rt != nil && slices.ContainsFunc(rt.buckets, func(b *bucket) bool { return b.readsRealNames })
}
