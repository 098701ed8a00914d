package spelling_test

import (
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/spelling"
)

func knownNames() *spelling.Known {
	known := spelling.NewKnown()
	known.AddUser("okta/00u1", "Ana@Example.com", []string{"okta/engineering", "okta/équipe-1", "okta/a*"})
	return known
}

func TestLikelyMisspelledNamesGetHints(t *testing.T) {
	t.Parallel()
	known := knownNames()
	for kind, cases := range map[spelling.Kind]map[string]string{
		spelling.Group: {
			"okta/engineering": "", "okta/a*": "", "okta/finance": "", "okta/équipe-2": "", "okta/équipe-12": "",
			"okta/Engineering":    `names are case-sensitive: did you mean "okta/engineering"`,
			"okta/engineering.":   `did you mean "okta/engineering"`,
			"okta/enginering":     `did you mean "okta/engineering"`,
			"okta/engineerign":    `did you mean "okta/engineering"`,
			"okta/e\u0301quipe-1": `did you mean "okta/\u00e9quipe-1"`,
			"okta/équipe–1":       `did you mean "okta/\u00e9quipe-1"`,
			"okta/team-*":         "not a wildcard",
			"okta/x,okta/y":       "the comma",
			"okta/x okta/y":       "the provider appears twice",
			"okta/${team}":        "placeholder",
			"okta/fin\u0430nce":   "mixes Latin letters",
		},
		spelling.User: {"okta/00u2": "", "okta/00U1": "case-sensitive", "okta/ana@example.com": `mean "okta/00u1"`},
		spelling.Email: {
			"ANA@example.COM": "", "bob@example.com": "", "ana@exmaple.com": `did you mean "ana@example.com"`,
			"bob@example": "no dot", "okta/bob@example.com": "does not take a PROVIDER/", "%@example.org": "not wildcards",
			"JÖRG@example.com": `did you mean "jörg@example.com"`,
		},
		spelling.Domain: {"EXAMPLE.com": "", "example.org": "", "example.con": `did you mean "example.com"`},
	} {
		for text, want := range cases {
			n := spelling.Name{Kind: kind, Text: text}
			hint := n.Doubt(known) + n.Typo(known)
			if err := n.Check(); err != nil || !strings.Contains(hint, want) || want == "" && hint != "" {
				t.Errorf("hint for %s = %q (Check error: %v), want one containing %q (empty means none)", n, hint, err, want)
			}
		}
	}
}

// Check must reject a name that contains an invisible character at any position, as may happen when it is
// copied.
func FuzzName(f *testing.F) {
	for _, text := range []string{"okta/eng", "“okta/eng”", "Ana <ana@example.com>;", "*@example.com",
		"'", "a/"} {
		f.Add(text, uint8(3))
	}
	known := knownNames()
	f.Fuzz(func(t *testing.T, text string, at uint8) {
		for _, kind := range []spelling.Kind{spelling.Group, spelling.User, spelling.Email, spelling.Domain,
			spelling.EmailPattern, spelling.DomainPattern, spelling.Claim} {
			n := spelling.Name{Kind: kind, Text: text}
			if hint := n.Doubt(known) + n.Typo(known); hint != "" && known.Has(n) {
				t.Errorf("a known name has the hint %s, want none", hint)
			}
			if err := n.Check(); err != nil && !fault.Is(err, fault.Invalid) {
				t.Errorf("Check of %s: got error %v, want Invalid", n, err)
			}

			i := min(int(at), len(text))
			if n.Text = text[:i] + "\u200b" + text[i:]; n.Check() == nil {
				t.Errorf("Check accepted %s with a zero-width space, want an error", n)
			}
		}
	})
}

func FuzzInCedar(f *testing.F) {
	const first = `forbid (principal in Group::"okta/first", action, resource);`
	f.Add(`permit (principal, action, resource) ` +
		`when { principal.email like "*@a.b" || principal.domain == "b" };`)
	f.Add(`permit (principal is User in Group::"a/b", action, resource) ` +
		`when { ["a"].contains(principal.email) };`)
	f.Fuzz(func(t *testing.T, text string) {
		if len(text) > 4<<10 { // the policy compiler limits size and depth
			return
		}
		alone := spelling.InCedar(text)
		if both := spelling.InCedar(first + text); len(alone) > 0 && len(both) != len(alone)+1 {
			t.Errorf("InCedar finds %v in the policy alone, and %v after another policy; want exactly one more name",
				alone, both)
		}
	})
}
