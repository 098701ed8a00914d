package spelling_test

import (
	"testing"

	"github.com/iapmesh/iapmesh/internal/text/spelling"
)

func TestGroupNameSimilarToKnownGroupIsFlaggedAsTypo(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		written, known string
		typo, slip     bool
	}{
		{"dev/engineers", "dev/engineering", true, true},
		{"dev/Platform-Developers", "dev/platform-development", true, true},
		{"dev/operators", "dev/operations", true, true},
		{"dev/admin", "dev/admins", true, true},
		{"dev/finanse", "dev/finance", true, true},
		{"dev/db-ro", "dev/db-rw", true, false},
		{"dev/projecta", "dev/projectb", true, false},
		{"deb/finance", "dev/finance", true, false},
		{"okta/engineers", "dev/engineering", false, false},
		{"dev/engineering-eu", "dev/engineering-us", false, false},
		{"dev/engineers-1", "dev/engineering-2", false, false},
		{"dev/finance-admins", "dev/finance", false, false},
		{"dev/devops", "dev/developers", false, false},
		{"dev/user", "dev/using", false, false},
	} {
		known := spelling.KnownGroups(map[string]bool{c.known: true})
		n := spelling.Name{Kind: spelling.Group, Text: c.written}
		if typo, slip := n.Typo(known), n.Slip(known); (typo != "") != c.typo || (slip != "") != c.slip {
			t.Errorf("case %+v: Typo = %q, Slip = %q; want each non-empty exactly if the case says so", c, typo, slip)
		}
	}
}
