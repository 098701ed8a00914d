package control

import (
	"context"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/diag/finding"
	"github.com/iapmesh/iapmesh/node/control/txn"
)

// hideBlockedUsers removes the accounts from findings about blocks and revocations, unless the caller may see
// users. All other findings learn about users only from usersFor.
func hideBlockedUsers(ctx context.Context, findings finding.List) finding.List {
	if txn.SeesUsers(ctx) {
		return findings
	}

	var out finding.List
	hidden := map[string]bool{}
	for _, f := range findings {
		switch {
		case f.Code != diag.FindingBlockBypass && f.Code != diag.FindingBlockLost:
			out = append(out, f)
		case !hidden[f.Code]:
			hidden[f.Code] = true
			out = append(out, finding.New(f.Code, "a block, revocation or deny rule may not apply to its user "+
				"under a new name or ID. To see the accounts, preview this change as a caller who can list users"))
		}
	}
	return out
}
