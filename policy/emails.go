package policy

import (
	"slices"

	"github.com/cedar-policy/cedar-go/types"
	"github.com/cedar-policy/cedar-go/x/exp/ast"

	"github.com/iapmesh/iapmesh/internal/identity"
)

// maxEmails limits the number of email addresses in one item.
const maxEmails = 20_000

// emailList holds an item's email addresses. The item's policy contains them as a single set value, so the
// time to decide or explain a request does not depend on their number.
type emailList struct {
	written []string // lowercased, in the order in which the item lists them
	set     types.Set
}

func newEmailList(written []string) *emailList {
	values := make([]types.Value, len(written))
	for i, email := range written {
		values[i] = types.String(email)
	}
	return &emailList{written: written, set: types.NewSet(values...)}
}

// has reports whether a user's address is in the list.
func (l *emailList) has(email string) bool { return l.set.Contains(types.String(cleanEmail(email))) }

// attributeIn returns a clause that tests whether the principal's named attribute is in set.
func attributeIn(name types.String, set ast.Node, deny bool) ast.Node {
	return ifPresent(ast.Principal().Has(name), set.Contains(ast.Principal().Access(name)), deny)
}

// withEmails returns a copy of an item's policy in which set replaces the email addresses. The email clause
// must be the policy's first clause.
func withEmails(p *ast.Policy, set ast.Node) *ast.Policy {
	out := *p
	out.Conditions = slices.Clone(p.Conditions)
	out.Conditions[0].Body = attributeIn("email", set, p.Effect == ast.EffectForbid).AsIsNode()
	return &out
}

// listsEmails reports whether c is the clause that tests the rule's email list.
func (r *rule) listsEmails(c ast.ConditionType) bool {
	return r.emails != nil && clauseNeeds(c) == needEmail
}

// emailsKey returns a key that is equal for addresses that the route's email lists do not distinguish.
func (rt *route) emailsKey(email string) (key string) {
	if email == "" || !slices.ContainsFunc(rt.buckets, func(b *bucket) bool { return b.hasEmails }) {
		return ""
	}
	if cleanEmail(email) == "" {
		return "?"
	}
	key = "@"
	lists := func(r *rule) bool { return r.emails != nil && r.emails.has(email) }
	keys := keysOf(uid(typeUser, ""), &identity.Identity{Email: email})
	for _, r := range rt.appendFor(nil, keys, nil, lists) {
		key += "\x00" + string(r.id)
	}
	return key
}
