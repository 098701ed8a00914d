package access

import (
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/policy"
)

// withoutOwnAccount adjusts an answer for a user who has no personal account on a route. Each term of the
// answer describes a whole rule, so the rule "accounts: [(own), root]" would otherwise appear to grant this
// user both accounts.
func withoutOwnAccount(route *resource.Route, r policy.Request, answer policy.Access) policy.Access {
	if !route.HasPersonalAccounts() || r.Anonymous {
		return answer
	}
	r.Operation.Account = policy.OwnAccount
	r.Operation = route.OperationOf(&r)
	why := route.RefusesLogin(&r)
	if why == "" {
		return answer
	}

	if len(answer.Allow) == 0 {
		answer.Reason += "; " + why
		return answer
	}

	// Copy before modifying, because other users share the answer's slices.
	remove := strings.NewReplacer(policy.OwnAccount+" or ", "", " or "+policy.OwnAccount, "")
	answer.Allow = slices.Clone(answer.Allow)
	for i, term := range answer.Allow {
		when := make([]string, len(term.When))
		for j, condition := range term.When {
			when[j] = remove.Replace(condition)
		}
		answer.Allow[i].When = when
	}
	return answer
}
