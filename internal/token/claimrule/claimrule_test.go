package claimrule_test

import (
	"testing"

	"github.com/iapmesh/iapmesh/internal/token/claimrule"
)

func TestAllowsAnyBranchDetectsWildcardInGitLabSubject(t *testing.T) {
	t.Parallel()
	for subject, want := range map[string]bool{
		"project_path:acme/shop:*":                        true,
		"project_path:acme/shop:ref_type:branch:ref:main": false,
		"project_id:4711:*":                               true,
		"project_id:4711:ref_type:branch:ref:main":        false,
		"system:serviceaccount:billing:*":                 false,
	} {
		if got := claimrule.AllowsAnyBranch(map[string][]string{"sub": {subject}}); got != want {
			t.Errorf("AllowsAnyBranch for the subject %s = %t, want %t", subject, got, want)
		}
	}
}
