package control

import (
	"fmt"
	"maps"
	"slices"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/diag/confirm"
	"github.com/iapmesh/iapmesh/internal/diag/finding"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/node/control/review/changelog"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// Limits that keep a refusal short enough to carry its code and objects over gRPC.
const (
	maxRefusedFindings = 2
	maxRefusedValues   = 5
)

// checkConfirmations sets Finding.Confirmation on each finding that the request must confirm and does not.
func (c *checkedChange) checkConfirmations(p changelog.Proposal) {
	given, used := map[string]bool{}, map[string]bool{}
	for _, value := range p.Request.Confirm {
		given[value] = true
	}

	for _, f := range c.findings {
		switch value := confirm.ValueOf(f); {
		case !isConfirmable(f), c.deliberate[f], isWithdrawal(f, p):
		case given[value]:
			used[value] = true
		default:
			f.Confirmation = value
		}
	}
	c.confirmed = slices.Sorted(maps.Keys(used))
}

func isConfirmable(f *iapmeshv1.Finding) bool {
	return finding.Classify(f.Code).Class == finding.Confirmed
}

// isWithdrawal reports whether a finding comes from the Ingress controller removing one of its own routes.
// Nobody could confirm that, and a refusal would keep serving an Ingress that no longer exists.
func isWithdrawal(f *iapmeshv1.Finding, p changelog.Proposal) bool {
	routes := diag.Route.Names(f.Objects)
	return f.Code == diag.FindingAddressPublic && len(routes) > 0 && p.IsFromIngressController(routes[0])
}

// refusal returns the error for the findings that stop the change, or nil. A dry run passes without its
// confirmations, so that clients can show the diff and who gains access next to the refusal.
func (c *checkedChange) refusal(dryRun bool) error {
	if err := finding.Refuse(slices.DeleteFunc(slices.Clone(c.findings), isConfirmable)); err != nil || dryRun {
		return err
	}

	missing := confirm.Missing(c.findings)
	if len(missing) == 0 {
		return nil
	}

	// Current clients replace this advice with their own flag or argument.
	return fmt.Errorf("%w\nTo make this change on purpose, add %s to the request's confirm field. A CLI or "+
		"Terraform provider of release 0.8 cannot do that, and must be upgraded first",
		confirm.Refusal(fault.Invalid, missing, maxRefusedFindings),
		phrase.Some(confirm.Values(missing), maxRefusedValues))
}
