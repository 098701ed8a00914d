package resource_test

import (
	"fmt"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/testkit/tier"
)

func TestOnlyNewlyAddedRuleMistakesAreRefused(t *testing.T) {
	t.Parallel()
	const forbidRoot = `context has account && context.account == "root"`
	renamed := func(text string) string { return strings.Replace(text, "[deploy, root]", "[deploy, admin]", 1) }
	const child = "--- {kind: Route, name: child, hosts: [prom.example.com], path: /prom/x, answer: {status: 200}}"
	stored := withRule("ssh", `{accounts: [Root]}`)

	for name, c := range map[string]struct {
		before, after string
		want          outcome
		says, status  string // expected text from apply and from status; an empty status means no warning
	}{
		"nothing changes": {stored, stored, warned, `"Root"`, `Route/ssh: deny[0]: account "Root"`},
		"a rule before it": {stored, withRule("ssh", `{users: [okta/1]}, {groups: [okta/a], accounts: [deploy, Root]}`),
			warned, `deny[1]: account "Root"`, `"Root"`},
		"another slip": {stored, withRule("ssh", `{accounts: [Root, Deploy]}`), refused, `"Deploy"`, `"Root"`},
		"corrected":    {stored, withRule("ssh", `{accounts: [root]}`), silent, "", ""},
		"an account is renamed": {withRule("ssh", `{accounts: [root]}`), renamed(withRule("ssh", `{accounts: [root]}`)),
			warned, `account "root" matches no request`, `"root"`},
		"the same below a policy": {withRule("", forbidRoot), renamed(withRule("", forbidRoot)), warned,
			`Policy/p: f: context.account == "root"`, `"root"`},
		"a field excludes a stored one": {withRule("mcp", `{tools: [a]}`), withRule("mcp", `{tools: [a], methods: read}`),
			refused, "POST", "POST"},
		"a new route takes the path": {withRule("prom", `{paths: [/prom/x/]}`), withRule("prom", `{paths: [/prom/x/]}`) + child,
			warned, "Route/prom: deny[0]", "Route/child handles this path"},
		"that route is deleted": {withRule("prom", `{paths: [/prom/x/]}`) + child, withRule("prom", `{paths: [/prom/x/]}`),
			silent, "", ""},
		"another route changes": {stored, stored + child, warned, `"Root"`, `"Root"`},
		"a stored rule has ended": {withRule("ssh", `{until: "2026-01-01T00:00Z"}`),
			withRule("ssh", `{until: "2026-01-01T00:00Z"}`) + child, silent, "", ""},
		"its route changes": {withRule("ssh", `{until: "2026-01-01T00:00Z"}`),
			renamed(withRule("ssh", `{until: "2026-01-01T00:00Z"}`)), warned, "this time has passed", ""},
		"a form that is often right": {withRule("mcp", `{tools: ["git.*"]}`), withRule("mcp", `{tools: ["git.*", a]}`),
			silent, "", ""},
		"a stored name is misspelt": {withRule("web", `{groups: ["okta/eng "]}`), withRule("web", `{groups: ["okta/eng "]}`),
			warned, `write "okta/eng"`, `Route/web: deny[0]: group "okta/eng "`},
	} {
		before, _ := compileText(t, c.before) // compile without a review, as a node loads a stored configuration
		after, got, said := applyAfter(before, c.after)
		if got != c.want || !strings.Contains(said, c.says) {
			t.Errorf("%s: apply result = %s with %q, want %s with %q", name, got, said, c.want, c.says)
		}

		status := after.RuleWarnings()
		if (len(status) == 0) != (c.status == "") || !strings.Contains(fmt.Sprint(status), c.status) {
			t.Errorf("%s: status warnings = %s, want %q", name, status, c.status)
		}
	}
}

func numbered(n int, format string) string {
	texts := make([]string, n)
	for i := range texts {
		texts[i] = fmt.Sprintf(format, i)
	}
	return strings.Join(texts, ", ")
}

// A search that tried every combination of these values would give up, and report that instead.
func TestApplyChecksEveryValueInLongRuleLists(t *testing.T) {
	t.Parallel()
	lists := fmt.Sprintf("groups: [%s], ips: [%s], methods: [read, write], ", numbered(500, "okta/g%d"),
		numbered(250, "10.%d.0.0/16"))

	_, got, said := applyAfter(nil, withRule("prom", "{"+lists+"paths: ["+numbered(500, "/prom/%d/")+", /last/]}"))
	if got != refused || strings.Count(said, "\n") > 0 || !strings.Contains(said, `"/last/"`) {
		t.Errorf("one wrong path at the end: apply result = %s with %q, want a one-line refusal that names /last/",
			got, said)
	}

	_, got, said = applyAfter(nil, withRule("prom", "{"+lists+"paths: ["+numbered(500, "/%d/")+"]}"))
	if got != refused || !strings.HasSuffix(said, "Route/prom: and 490 more values") {
		t.Errorf("500 wrong paths: apply result = %s with %q, want a refusal that ends with \"and 490 more values\"",
			got, said)
	}
}

func TestTooComplexRuleCausesWarningNotRefusal(t *testing.T) {
	t.Parallel()
	tier.LongWithoutRace(t)

	var rule string
	for i := range 24 {
		rule += fmt.Sprintf(`when { context.http.method != "A%c" || context.http.method != "B%[1]c" } `, 'A'+i)
	}
	rule += `when { ["X", "Y", "Z"].contains(context.http.method) }`
	if _, got, said := applyAfter(nil, withRule("ssh", rule)); got != warned || !strings.Contains(said, "too many") {
		t.Errorf("apply result = %s with %q, want a warning with \"too many\"", got, said)
	}
}

func routesWithDenies(n int) string {
	var text strings.Builder
	text.WriteString(baseMeshYAML)
	for i := range n {
		fmt.Fprintf(&text, "--- {kind: Route, name: r%d, hosts: [h.example.com], path: /%04[1]d, %s"+
			"deny: [{groups: [okta/contractors], paths: [/%04[1]d/admin/]}]}\n", i, website+signedIn)
	}
	return text.String()
}

// This test measures allocations instead of time. It must not run in parallel, because the count covers the
// whole process.
func TestReviewReusesResultsOfUnchangedRoutes(t *testing.T) {
	before, _ := compileText(t, routesWithDenies(200))
	before.RuleWarnings()
	_, docs := compileText(t, routesWithDenies(201))

	allocations := func(earlier *resource.Configuration) float64 {
		return testing.AllocsPerRun(1, func() {
			after, err := before.Recompile(docs, nil)
			if err == nil {
				_, err = texts(after.ReviewChange(t.Context(), resource.Change{Docs: docs, Before: earlier,
					Changed: func(ref resource.Ref) bool { return ref.Name == "r200" }}))
			}
			if err != nil || len(after.RuleWarnings()) > 0 {
				t.Fatal(err)
			}
		})
	}

	if saved := (allocations(nil) - allocations(before)) / 200; saved < 50 {
		t.Errorf("passing the previous configuration saves %.0f allocations per route, want at least 50", saved)
	}
}

func BenchmarkReviewOf5000Denies(b *testing.B) {
	docs, err := resource.Parse("mesh.yaml", []byte(routesWithDenies(resource.MaxResources-10)))
	for _, step := range []string{"compile", "compile and review"} {
		b.Run(step, func(b *testing.B) {
			for err == nil && b.Loop() {
				var config *resource.Configuration
				if config, err = resource.Compile(docs, nil); err == nil && step != "compile" {
					_, err = config.Review(docs, func(resource.Ref) bool { return true }, nil)
				}
			}
			if err != nil {
				b.Fatal(err)
			}
		})
	}
}
