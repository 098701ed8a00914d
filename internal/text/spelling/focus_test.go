package spelling_test

import (
	"testing"

	"github.com/iapmesh/iapmesh/internal/text/spelling"
)

func FuzzKnownForMatchesFullKnown(f *testing.F) {
	for _, typed := range []string{"ana1@example.com", "A.na1@example.com", "an1@example.com", "anna1@example.com",
		"ama1@example.com", "an1a@example.com", "ａna1@example.com", "okta/U-7", "okta/Ana1@example.com", "bob@example.com"} {
		f.Add("okta/u7", "ana1@example.com", typed)
	}

	f.Fuzz(func(t *testing.T, account, email, typed string) {
		n := spelling.OfUser(typed)
		all, focused := spelling.NewKnown(), spelling.NewKnownFor([]spelling.Name{n})
		all.AddUser(account, email, nil)
		focused.AddUser(account, email, nil)

		if all.Has(n) != focused.Has(n) || n.Doubt(all) != n.Doubt(focused) || n.Typo(all) != n.Typo(focused) {
			t.Errorf("hints with NewKnownFor = %q, want %q as with NewKnown, and the same result from Has",
				n.Doubt(focused)+n.Typo(focused), n.Doubt(all)+n.Typo(all))
		}
	})
}

func TestNewKnownForStoresOnlyUsersResemblingGivenNames(t *testing.T) {
	t.Parallel()
	known := spelling.NewKnownFor([]spelling.Name{spelling.OfUser("ana@example.com")})
	known.AddUser("okta/bob", "bob@example.com", nil)
	if known.Has(spelling.OfUser("okta/bob")) {
		t.Error("Has(okta/bob) = true, want an unrelated account not to be stored")
	}
}
