package feature_test

import (
	"slices"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/internal/feature"
)

// The cases lie just below and just above the size limits of release 0.2.
func TestListsAboveOldSizeLimitsRequireLongListsFeature(t *testing.T) {
	t.Parallel()
	rule := func(key string, n int, email, more string) string {
		return `{"` + key + `":[{},{"emails":[` + strings.Repeat(`"`+email+`",`, n-1) + `"` + email + `"]` + more + `}]}`
	}
	const long = "first.middlename@example.com" // 32 bytes, including 4 bytes of overhead
	padded := func(size int) string { return `{"title":"` + strings.Repeat("x", size-12) + `"}` }

	for name, c := range map[string]struct {
		spec string
		want bool
	}{
		"a full rule":            {rule("allow", 2048, long, ""), false},
		"one more address":       {rule("allow", 2049, long, ""), true},
		"a full rule and a path": {rule("deny", 2048, long, `,"paths":["/"]`), true},
		"a full allow":           {rule("allow", 4089, "a@b.c", ""), false},
		"a larger allow":         {rule("allow", 4090, "a@b.c", ""), true},
		"a full deny":            {rule("deny", 4088, "a@b.c", ""), false},
		"a larger deny":          {rule("deny", 4089, "a@b.c", ""), true},
		"a full route":           {padded(256 << 10), false},
		"a larger route":         {padded(256<<10 + 1), true},
	} {
		if got := slices.Contains(feature.All().OfResource("Route", []byte(c.spec)), "long-lists"); got != c.want {
			t.Errorf("%s: uses the long-lists feature = %v, want %v", name, got, c.want)
		}
	}
}
