package control

import (
	"slices"

	"github.com/iapmesh/iapmesh/internal/diag/finding"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/node/access/impact"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/resource"
)

// impactFindings returns findings about the impact of a new configuration on administrators, keys and nodes.
func impactFindings(t *txn.Tx, after *resource.Configuration, users []identity.Identity) finding.List {
	change := impact.Change{Before: t.View.Config, After: after, Keyring: t.View.Keyring, Now: t.Now,
		Users: users}
	if caller := txn.Actor(t.Ctx); caller.SessionID != "" {
		change.Caller, change.Session = caller.Subject, t.View.AdminSessions()[caller.SessionID]
	}
	return slices.Concat(change.AdminRoles(), change.StrandedKeys(), change.PrivateKeys(), change.SignInLoops())
}
