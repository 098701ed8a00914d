package control

import (
	"slices"

	"github.com/iapmesh/iapmesh/internal/diag/finding"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/signin/stalegroups"
)

// namedGroupFindings warns if changing the set of groups that rules refer to affects sessions on other
// routes.
func (c *Controller) namedGroupFindings(
	t *txn.Tx, r request, next *resource.Configuration,
) (interruptions, assertedGroups finding.List) {
	change := stalegroups.Change{View: t.View, Next: next}
	change.Edited = append(change.Edited, r.remove...)
	for ref, d := range r.set {
		if d.Hash != r.old[ref].Hash {
			change.Edited = append(change.Edited, ref)
		}
	}
	slices.SortFunc(change.Edited, resource.Ref.Compare)

	change.Users = func() ([]identity.Identity, error) {
		if len(r.set) == 0 || r.editor != nil && r.known == nil { // usersFor has not loaded the users
			return c.knownUsers(t.Ctx)
		}
		return r.known, nil
	}
	return change.Findings()
}
