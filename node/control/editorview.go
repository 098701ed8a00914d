package control

import (
	"bytes"
	"context"
	"encoding/json"
	"slices"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/diag/finding"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/resource"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// hiddenHeaderValue is what editors see instead of a value in request_headers.
const hiddenHeaderValue = "(hidden from zone editors)"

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

// hideRequestHeaders masks the values in a spec's request_headers if the caller is only an editor. Any value
// may be a credential, and editors cannot set the field. Empty values, which remove a header, are not masked.
func hideRequestHeaders(ctx context.Context, spec []byte) []byte {
	if !belowViewer(ctx) || !bytes.Contains(spec, []byte(`"request_headers"`)) {
		return spec
	}

	var route struct {
		Headers json.RawMessage `json:"request_headers"`
	}
	if json.Unmarshal(spec, &route) != nil {
		return nil
	}
	if route.Headers == nil {
		return spec
	}

	var headers map[string]string
	_ = json.Unmarshal(route.Headers, &headers) // values that fail to decode are omitted
	for name, value := range headers {
		if value != "" {
			headers[name] = hiddenHeaderValue
		}
	}

	hidden, _ := json.Marshal(headers) // a map of strings always encodes
	return bytes.ReplaceAll(spec, route.Headers, hidden)
}

// refuseHiddenHeaders rejects routes that contain the hiddenHeaderValue placeholder, so that an owner who
// applies an editor's export does not overwrite the real values.
func refuseHiddenHeaders(set map[resource.Ref]resource.Document) error {
	for ref, d := range set {
		route, ok := d.Spec.(*resource.Route)
		if !ok {
			continue
		}

		for name, value := range route.RequestHeaders {
			if value == hiddenHeaderValue {
				return fault.About(fault.New(fault.Invalid, "%s: request_headers: %s has the placeholder that zone "+
					"editors see: export the route as an owner instead", ref, name), finding.Object(ref.String()))
			}
		}
	}
	return nil
}
