package resource_test

import (
	"fmt"
	"reflect"
	"regexp"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/internal/text/names"
	"github.com/iapmesh/iapmesh/node/resource"
)

// widens records, for each boolean field of mesh.yaml, whether true admits more requests or turns off a
// protection.
var widens = map[string]bool{
	"anyone": true, "authenticated": true, "exact_paths": true, "forward": true, "plaintext": true,
	"self_approval": true, "forward_agent": true, "forward_remote": true, "command_line": true, "public": true,
	"affinity": false, "always_ask_userinfo": false, "api": false, "content": false,
	"control_key_approval": false, "input": false, "refuse_sftp": false, "shell_needs_terminal": false,
	"at_root": false, "admin_only": false, "bare_groups": false,
}

// eachMapping calls f for each YAML mapping nested in a type, with the mapping's keys and with its boolean
// keys (switches).
func eachMapping(t reflect.Type, f func(keys, switches []string)) {
	for t.Kind() == reflect.Pointer || t.Kind() == reflect.Slice || t.Kind() == reflect.Map {
		t = t.Elem()
	}
	if t.Kind() != reflect.Struct {
		return
	}

	var keys, switches []string
	for field := range t.Fields() {
		key, _, _ := strings.Cut(field.Tag.Get("yaml"), ",")
		if key == "" || key == "-" {
			continue
		}
		keys = append(keys, key)
		if field.Type.Kind() == reflect.Bool || field.Type == reflect.TypeFor[*bool]() {
			switches = append(switches, key)
		}
		eachMapping(field.Type, f)
	}
	f(keys, switches)
}

// The mesh.yaml parser and the Terraform provider both get their "did you mean" hints from names.Suggest.
func TestUnknownFieldHintsNeverSuggestFieldThatWidensAccess(t *testing.T) {
	t.Parallel()
	check := func(keys, switches []string) {
		never := func(word, key string) {
			if hint := names.Suggest(word, keys); strings.Contains(hint, fmt.Sprintf("mean %q", key)) {
				t.Errorf("unknown key %s gets the hint %q, want no suggestion of %s", word, hint, key)
			}
		}

		for _, key := range keys {
			for _, form := range []string{"no_%s", "not_%s", "not%s", "non-%s", "un%s", "dis%s", "%s_not",
				"except_%s", "exclude_%s", "%s_denied", "Not%s"} {
				never(fmt.Sprintf(form, key), key)
			}
		}

		for _, key := range switches {
			wide, known := widens[key]
			if !known {
				t.Errorf("the boolean field %s is missing from the map widens; add whether it widens access", key)
			}
			for i := 0; wide && i+2 <= len(key); i++ { // a word that differs in two letters may mean something else
				never(key[:i]+"zz"+key[i+2:], key)
			}
		}
	}

	for _, kind := range resource.Kinds() {
		spec, _ := resource.NewSpec(kind)
		eachMapping(reflect.TypeOf(spec), check)
	}
}

func TestRuleErrorsNeverSuggestWiderRule(t *testing.T) {
	t.Parallel()
	const route = "kind: Route\nname: r\nhosts: [r.example.com]\nanswer: {status: 200}\n"
	cedar := func(principal string) string {
		return "---\nkind: Policy\nname: p\ncedar: '@id(\"p\") permit (principal " + principal + ", action, resource);'"
	}
	wider := regexp.MustCompile(`mean "(anyone|allow|allow_paths|serve|groups|paths|ips|write|[\d./]+)"|` +
		`(anyone|authenticated): true|omit|be true|in each item`)

	cases := map[string]string{
		"allow: [{everyone: true}]":                        `did you mean "authenticated"`,
		"allow: [{Everybody: true}]":                       `did you mean "authenticated"`,
		"allow: [{all: true}]":                             `did you mean "authenticated"`,
		"allow: [{authenticatd: true}]":                    `did you mean "authenticated"`,
		"allow: [{anyone: false}]":                         "false has no meaning",
		"allow: [{not_groups: [a/b]}]":                     "expected one of",
		"allow: [{users: [a/b], not_paths: [/a/]}]":        "expected one of",
		"allow: [{users: [a/b], except_ips: [10.0.0.1]}]":  "expected one of",
		"allow: [{users: [a/b], methods: no_write}]":       "expected one of",
		"allow: [{users: [a/b], paths: []}]":               "at least one value",
		"allow: [{users: [a/b], ips: [10.1.2.3/8]}]":       `"10.1.2.3" for this address only`,
		"allow: [{groups: [a/b], domains: [example.com]}]": "to require all",
		"allow: [{methods: read}]":                         "must say who",
		"allow: [{groups: [a/*]}]":                         "list the names",
		"disallow: [{groups: [a/b]}]":                      `did you mean "deny"`,
		"no_allow: [{groups: [a/b]}]":                      "unknown field",
		"deny_paths: [/a/]":                                "unknown field",
		"max_staleness: 5s\non_stale: disallow":            `did you mean "deny"`,
		"cross_origin: disallow":                           "expected one of",
		"audit: {on_failure: severe}":                      "expected one of",
		cedar("is Everyone"):                               "unrecognized entity type",
		cedar(`== Anonymous::"everyone"`):                  "anyone (no sign-in)",
	}
	for _, key := range []string{"anyon", "any_one", "Anyone", "anybody", "someone", "noone", "none", "public"} {
		cases["allow: [{"+key+": true}]"] = "anyone (no sign-in)"
	}

	for text, want := range cases {
		docs, err := resource.Parse("mesh.yaml", []byte(route+text))
		var config *resource.Configuration
		if err == nil {
			config, err = resource.Compile(docs, nil)
		}
		if err == nil {
			_, err = config.Review(docs, func(resource.Ref) bool { return true }, nil)
		}
		if said := fmt.Sprint(err); !strings.Contains(said, want) || wider.MatchString(said) {
			t.Errorf("%s\ngot error: %s\nwant it to contain %q and to suggest no wider rule", text, said, want)
		}
	}
}
