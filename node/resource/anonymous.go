package resource

import (
	"fmt"
	"slices"

	"github.com/iapmesh/iapmesh/internal/diag"
)

// anonymousLogins finds the SSH and PostgreSQL routes that need no sign-in. The node logs in on the caller's
// behalf, so the server does not ask the caller for a credential either.
func (c *Configuration) anonymousLogins() (found []Hazard) {
	for _, r := range c.Routes {
		if r.Gateway() == "" || r.needsSignIn() {
			continue
		}

		rules := c.exposure(r).Permits()
		for i, item := range r.Allow { // include rules that a deny currently overrides
			if id := fmt.Sprintf("%s#%d", r.Name, i); item.Anyone && !slices.Contains(rules, id) {
				rules = append(rules, id)
			}
		}
		if len(rules) > 0 {
			found = append(found, Hazard{Code: diag.FindingAnonymousLogin, Resource: r.Ref(),
				Problem: fmt.Sprintf("%s allows anyone to log in to the %s:// upstream, without a sign-in or any "+
					"credential", someOf(rules), r.Gateway()),
				Remedy: "specify groups or users"})
		}
	}
	return found
}
