package main

import (
	"testing"

	meshdiag "github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/fault"
)

// If the plan failed, Terraform could never replace the invalid certificate that an earlier apply stored.
func TestInvalidStoredCertificateDoesNotFailPlan(t *testing.T) {
	t.Parallel()
	preview, refusal := configPreview{p: &previewer{}}, fault.New(fault.Invalid, "refused")

	if !preview.isFinal(refusal, nil, false) {
		t.Error("isFinal(ordinary Invalid error) = false, want true")
	}
	if preview.isFinal(fault.About(refusal, meshdiag.Secret.Ref("apps")), nil, false) {
		t.Error("isFinal(error about a secret's value) = true, want false because the plan may replace the value")
	}
}
