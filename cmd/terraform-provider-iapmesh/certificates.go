package main

import (
	"reflect"
	"slices"

	meshdiag "github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/diag/finding"
	"github.com/iapmesh/iapmesh/node/resource"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// noteWrittenSecret records that the plan creates a secret or replaces its value.
func (p *previewer) noteWrittenSecret(name string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	put(&p.writtenSecrets, name, true)
}

func isUncoveredHost(f *iapmeshv1.Finding) bool { return f.Code == meshdiag.FindingCertificateMissing }

// withoutPlannedCertificates drops the findings about hosts without a certificate if another resource in the
// plan may provide one. It marks them as seen, so that the apply does not report them either.
func (p *previewer) withoutPlannedCertificates(all finding.List, e effect) (rest finding.List) {
	if e.after == nil || e.after.Settings == nil || !p.changesCertificates(e.after.Settings) {
		return all
	}

	for _, f := range all {
		if isUncoveredHost(f) {
			p.report.unseen([]string{f.Text})
		} else {
			rest = append(rest, f)
		}
	}
	return rest
}

// changesCertificates reports whether the plan changes certificates in a way that a dry run with the given
// Settings has not seen.
func (p *previewer) changesCertificates(checked *resource.Settings) bool {
	p.mu.Lock()
	defer p.mu.Unlock()

	isWritten := func(ref resource.SecretRef) bool { return p.writtenSecrets[ref.Secret] }
	if p.unknown[checked.Ref()] || slices.ContainsFunc(checked.Certificates, isWritten) {
		return true
	}

	planned, ok := p.planned[checked.Ref()].after.Spec.(*resource.Settings)
	return ok && !(slices.Equal(planned.Certificates, checked.Certificates) &&
		slices.Equal(planned.TrustedProxies, checked.TrustedProxies) &&
		reflect.DeepEqual(planned.ACME, checked.ACME))
}
