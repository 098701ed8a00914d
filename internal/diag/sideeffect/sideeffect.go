// Package sideeffect identifies the findings that describe side effects of a configuration change. The
// leader, the CLI and the Terraform provider share it.
package sideeffect

import (
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/diag/finding"
)

// LockedRole is the object kind that marks an admin_role finding as a possible lockout. The object, such as
// role/owner, is the role that the caller or the SSO owners may be unable to use.
const LockedRole = diag.AdminRole

// Filter returns the findings that describe a side effect of a change.
func Filter(all finding.List) (effects finding.List) {
	for _, f := range all {
		switch f.Code {
		case diag.FindingRevert, diag.FindingAdminRole, diag.FindingKeyStranded, diag.FindingRollbackEnds,
			diag.FindingPrivateKey, diag.FindingOtherRoutes, diag.FindingInheritedRevert:
			effects = append(effects, f)
		}
	}
	return effects
}
