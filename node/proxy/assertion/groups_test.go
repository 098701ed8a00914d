package assertion

import (
	"slices"
	"testing"
)

func TestBareGroupsStripsProviderPrefixAndOmitsAmbiguousNames(t *testing.T) {
	t.Parallel()
	for _, tc := range []struct {
		provider     string
		groups, want []string
	}{
		{"okta", []string{"okta/eng", "okta/acme/ops", "temporary/oncall"},
			[]string{"eng", "acme/ops", "temporary/oncall"}},
		{"okta", []string{"okta/temporary/oncall", "okta/Service/ci", "okta/ admins", "okta/temporary"},
			[]string{"temporary"}},
		{"service", []string{"service/admins"}, []string{"service/admins"}},
	} {
		if got := bareGroups(tc.provider, tc.groups); !slices.Equal(got, tc.want) {
			t.Errorf("bareGroups(%q, %q) = %q, want %q", tc.provider, tc.groups, got, tc.want)
		}
	}
}
