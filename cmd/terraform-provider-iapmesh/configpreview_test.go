package main

import (
	"testing"

	meshdiag "github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/fault"
)

// If the plan failed, Terraform could never replace the invalid certificate that an earlier apply stored.
func TestRefusalOfStoredCertificateDoesNotFailThePlan(t *testing.T) {
	t.Parallel()
	preview, refusal := configPreview{p: &previewer{}}, fault.New(fault.Invalid, "refused")

	if !preview.isFinal(refusal, nil, false) {
		t.Error("an ordinary refusal is not final")
	}
	if preview.isFinal(fault.About(refusal, meshdiag.Secret.Ref("apps")), nil, false) {
		t.Error("a refusal of a secret's value is final, although the plan may replace the value")
	}
}
