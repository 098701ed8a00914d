package names_test

import (
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/internal/text/names"
)

func TestValidRegionAcceptsOnlyLowercaseDNSLabels(t *testing.T) {
	t.Parallel()
	for region, want := range map[string]bool{
		"eu": true, "eu-west-1": true, strings.Repeat("a", 63): true,
		"": false, strings.Repeat("a", 64): false, "eu-": false, "-eu": false, "EU": false, "eu.west": false,
		"eu_west": false, "é": false,
	} {
		if err := names.ValidRegion(region); (err == nil) != want {
			t.Errorf("ValidRegion(%q): got error %v, want valid = %v", region, err, want)
		}
	}
}

func TestSuggestOffersClosestNameOrListsAllChoices(t *testing.T) {
	t.Parallel()
	for word, want := range map[string]string{
		"wikki": `: did you mean "wiki"?`, "WIKI": `: did you mean "wiki"?`, "zzzz": ": expected one of wiki, shop",
		strings.Repeat("wiki", 100): ": expected one of wiki, shop",
	} {
		if got := names.Suggest(word, []string{"wiki", "shop"}); got != want {
			t.Errorf("Suggest(%s) = %q, want %q", word, got, want)
		}
	}
}
