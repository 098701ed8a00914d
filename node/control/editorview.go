package control

import (
	"context"
	"slices"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/node/resource"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// adjustFindings tailors the findings in applied to the caller. For a viewer, it adds the zone violations as
// warnings. For a caller who is only an editor, it keeps only the findings about the editor's own routes.
func (e *editor) adjustFindings(ctx context.Context, applied *Applied, after *resource.Configuration) {
	if e == nil {
		return
	}
	if !belowViewer(ctx) {
		applied.findings = slices.Concat(e.warnings, applied.findings)
		return
	}

	own := e.routes(after)
	hidden := func(f *iapmeshv1.Finding) bool {
		return !editorsMaySee(f.Code) || len(f.Objects) == 0 || !own[f.Objects[0]]
	}
	applied.findings = slices.DeleteFunc(applied.findings, hidden)
	applied.widenings = slices.DeleteFunc(applied.widenings, hidden)
}

// editorsMaySee reports whether findings with this code may be shown to editors. The listed codes reveal no
// user, block or key, as long as the review is not given the known users. All other codes are hidden,
// including future ones.
func editorsMaySee(code string) bool {
	switch code {
	case diag.FindingRoutePublic, diag.FindingRouteMorePublic, diag.FindingAddressPublic,
		diag.FindingAddressRerouted, diag.FindingDenyIneffective, diag.FindingWiderRule, diag.FindingNameSuspect,
		diag.FindingRuleProtocol, diag.FindingOmitted, diag.FindingInvalidResource, diag.FindingSignInHost,
		diag.FindingProviderMismatch, diag.FindingUnknownRegion, diag.FindingForwardingLoop,
		diag.FindingCertificate, diag.FindingZoneBounds, diag.FindingRevert, diag.FindingOtherRoutes,
		diag.FindingNotice, diag.FindingHandover, diag.FindingInheritedRevert, diag.FindingUnsafeStored,
		diag.FindingCertificateMissing:
		return true
	}
	return false
}
