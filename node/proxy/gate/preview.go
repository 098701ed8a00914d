package gate

import "github.com/iapmesh/iapmesh/policy"

// Preview reports what Admit would decide if the request had another operation: whether it is allowed, and if
// not, whether a deny rule refuses it. It records nothing and admits nothing. It is for protocols that must
// choose which operation to authorize a request as.
func (g *Gate) Preview(r *Request, op policy.Operation) (allowed, forbidden bool) {
	other := *r
	other.Op, other.Unless = op, policy.Operation{}

	v := g.decide(&other, r.Caller.Session, r.View, r.Route, g.cfg.Now())
	return v.err == nil, v.err != nil && len(v.Policies) > 0
}
