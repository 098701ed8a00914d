package setup_test

import (
	"encoding/json"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/setup"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// offlinePlan compiles, and has a preset provider, so checking its --allow answer needs no network.
func offlinePlan(allow string) *setup.Plan {
	return &setup.Plan{Provider: "okta", Issuer: "https://sso.example.invalid", Host: "app.example.com",
		SignInHost: "auth.example.com", ClientID: "iapmesh", Upstream: "http://127.0.0.1", Allow: allow}
}

// checkRules checks that each --allow answer produces the given allow rules, in JSON.
func checkRules(t *testing.T, rules map[string]string) {
	t.Helper()
	for allow, want := range rules {
		config, _, err := offlinePlan(allow).Compile()
		if err != nil {
			t.Errorf("compile with --allow %q: %v", allow, err)
			continue
		}
		if got := string(must.Get(json.Marshal(config.Route("app").Allow))); got != want {
			t.Errorf("--allow %q: rules = %s, want %s", allow, got, want)
		}
	}
}

func TestReleasedAllowAnswersKeepTheirMeaning(t *testing.T) {
	t.Parallel()
	checkRules(t, map[string]string{
		"everyone":               `[{"authenticated":true}]`,
		"example.com":            `[{"domains":["example.com"]}]`,
		"@example.com":           `[{"domains":["example.com"]}]`,
		"*@Example.com":          `[{"domains":["Example.com"]}]`,
		"eng.team":               `[{"domains":["eng.team"]}]`,
		"ana@example.com":        `[{"emails":["ana@example.com"]}]`,
		"a/b@example.com":        `[{"emails":["a/b@example.com"]}]`,
		"okta/ana@example.com":   `[{"emails":["okta/ana@example.com"]}]`,
		"group:eng":              `[{"groups":["okta/eng"]}]`,
		"group: Domain Users":    `[{"groups":["okta/Domain Users"]}]`,
		"group:eng.team":         `[{"groups":["okta/eng.team"]}]`,
		"group:everyone":         `[{"groups":["okta/everyone"]}]`,
		"group:team@example.com": `[{"groups":["okta/team@example.com"]}]`,
		"group:acme/platform":    `[{"groups":["okta/acme/platform"]}]`,
		"group:okta/eng":         `[{"groups":["okta/okta/eng"]}]`,
		"group:/eng":             `[{"groups":["okta//eng"]}]`,
		"group:user:eng":         `[{"groups":["okta/user:eng"]}]`,

		"example.com,group:a/b": `[{"domains":["example.com"]},{"groups":["okta/a/b"]}]`,
		"group:a, ana@example.org, example.com, group:b": `[{"domains":["example.com"]},` +
			`{"emails":["ana@example.org"]},{"groups":["okta/a","okta/b"]}]`,
	})
}

func TestAllowAcceptsConsoleSubjectSyntax(t *testing.T) {
	t.Parallel()
	checkRules(t, map[string]string{
		"eng":                     `[{"groups":["okta/eng"]}]`,
		"okta/eng.team":           `[{"groups":["okta/eng.team"]}]`,
		"user:okta/a@example.com": `[{"users":["okta/a@example.com"]}]`,
		"user:okta/00u1":          `[{"users":["okta/00u1"]}]`,
	})

	for allow, want := range map[string]string{
		"acme/platform":        "the identity provider is named okta",
		"user:other/1":         "the identity provider is named okta",
		"okta/eng,example.com": "a list can contain only",
	} {
		if err := setup.CheckAllow(t.Context(), offlinePlan(allow)); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("--allow %q: got error %v, want one containing %q", allow, err, want)
		}
	}

	padded := &setup.Plan{Provider: "github", Allow: " everyone "}
	if err := setup.CheckAllow(t.Context(), padded); err == nil || !strings.Contains(err.Error(), "anyone can create") {
		t.Errorf("--allow \" everyone \" with GitHub: got error %v, want \"anyone can create\"", err)
	}
}
