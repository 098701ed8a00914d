package changelog

import (
	"slices"
	"strings"
	"testing"
)

// allow builds the JSON for allow rules. Each rule is given as a list of groups and an optional condition,
// such as "1,2 mfa".
func allow(rules ...string) string {
	conditions := map[string]string{"mfa": `,"mfa":"1h"`, "get": `,"methods":["GET"]`}
	for i, rule := range rules {
		groups, condition, _ := strings.Cut(rule, " ")
		rules[i] = `{"groups":[` + groups + `]` + conditions[condition] + `}`
	}
	return `"allow":[` + strings.Join(rules, ",") + `]`
}

func when(condition string) string { return `"cedar":"permit (...)\nwhen { ` + condition + ` };"` }

func TestDetectsFieldsRevertedToTheirPreviousValue(t *testing.T) {
	t.Parallel()
	for name, tc := range map[string]struct{ last, current, next, want string }{
		"scalar":         {`"a":1,"b":1`, `"a":2,"b":1`, `"a":1,"b":2`, "a"},
		"third value":    {`"a":"x"`, `"a":"y"`, `"a":"z"`, ""},
		"new field":      {``, `"a":{"b":true}`, `"c":1`, "a.b"},
		"empty object":   {``, `"a":{}`, ``, "a"},
		"object adopted": {``, `"a":{}`, `"a":{"b":1}`, ""},
		"order":          {`"hosts":[1,2]`, `"hosts":[2,1]`, `"hosts":[1,2]`, "hosts"},
		"email case":     {`"emails":["a@x","b@x"]`, `"emails":["a@x"]`, `"emails":["a@x","B@x"]`, "emails"},

		"group order":     {allow("1,2"), allow("2,1"), allow("1,2"), ""},
		"rule replaced":   {allow("1 mfa", "2 mfa"), allow("1 mfa"), allow("1 mfa", "3 mfa"), ""},
		"same methods":    {allow("1 get", "2 get"), allow("1 get"), allow("1 get", "3 get"), ""},
		"rule returns":    {allow("1 mfa", "2 mfa"), allow("1 mfa"), allow("1,2,3 mfa"), "allow.groups"},
		"rules merged":    {allow("1 mfa"), allow("1 mfa", "2 mfa"), allow("1,2 mfa"), ""},
		"rule split":      {allow("1 mfa"), allow("1,2 mfa"), allow("1 mfa", "2 mfa"), ""},
		"merge drops mfa": {allow("1"), allow("1", "2 mfa"), allow("1,2"), "allow.mfa"},
		"mfa dropped":     {allow("1 mfa", "2"), allow("1 mfa", "2 mfa"), allow("1 mfa", "2"), "allow.mfa"},
		"mfa elsewhere":   {allow("1"), allow("1 mfa"), allow("1,2", "3 mfa"), "allow.mfa"},
		"group replaced":  {allow("1"), allow("1 mfa"), allow("2"), "allow.mfa"},
		"rule deleted":    {allow("1", "2"), allow("1", "2 mfa"), allow("1"), ""},

		"cedar extended":  {when("a"), when("a && b"), when("a && b && c"), ""},
		"cedar stale":     {when("a"), when("a && b"), when("a && c"), "cedar"},
		"cedar shortened": {when("a || b"), when("a"), when("a || b || c"), "cedar"},

		"item returns":   {`"a":[{"g":[1,2]}]`, `"a":[{"g":[1]}]`, `"a":[{"g":[4]},{"g":[1,2,3]}]`, "a.g"},
		"item dropped":   {``, `"a":[{"g":[1]}]`, `"a":[{"g":[2]}]`, "a.g"},
		"item adopted":   {`"a":[{"g":[1]}]`, `"a":[{"g":[1]},{"g":[2]}]`, `"a":[{"g":[2,3]}]`, ""},
		"third upstream": {`"a":[{"u":1}]`, `"a":[{"u":2}]`, `"a":[{"u":3}]`, ""},
		"lost upstream":  {`"a":[{"u":1}]`, `"a":[{"u":1},{"u":2}]`, `"a":[{"u":1},{"u":3}]`, "a.u"},
		"condition lost": {`"a":[{"g":1}]`, `"a":[{"g":1,"m":true}]`, `"a":[{"g":1},{"g":2,"m":true}]`, "a"},
		"line dropped":   {`"a":"x"`, `"a":"x\ny"`, `"a":"x\nz"`, "a"},
		"line adopted":   {`"a":"x"`, `"a":"x\ny"`, `"a":"x\n  y\nz"`, ""},
	} {
		version := func(members string) fields { return flatten([]byte("{" + members + "}")) }

		var paths []string
		for _, v := range restored(version(tc.last), version(tc.current), version(tc.next)) {
			paths = append(paths, v.path)
		}
		if got := strings.Join(slices.Compact(paths), " "); got != tc.want {
			t.Errorf("%s: restored fields = %q, want %q", name, got, tc.want)
		}
	}
}
