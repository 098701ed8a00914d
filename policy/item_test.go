package policy_test

import (
	"encoding/json"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"github.com/google/go-cmp/cmp/cmpopts"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/policy"
)

// fullItem uses every key that can be combined with others.
const fullItem = `{groups: [okta/eng, okta/ops], methods: read, paths: [/api/, =/healthz], ips: [10.0.0.0/8, "2001:db8::/32"],
 mfa: 1h, hours: office, until: 2026-12-31T00:00Z}`

func TestItemDecodesRuleFieldsFromYAML(t *testing.T) {
	t.Parallel()
	want := policy.Item{
		Groups: []string{"okta/eng", "okta/ops"}, Methods: []string{"read"},
		Paths: []string{"/api/", "=/healthz"}, IPs: []string{"10.0.0.0/8", "2001:db8::/32"},
		MFA: policy.Duration(time.Hour), Hours: []string{"office"},
		Until: policy.Instant{Time: time.Date(2026, 12, 31, 0, 0, 0, 0, time.UTC)},
	}
	got := items(t, "- "+fullItem)[0]
	if d := cmp.Diff(want, got, cmpopts.IgnoreFields(policy.Item{}, "Line")); d != "" {
		t.Errorf("decoded item differs (-want +got):\n%s", d)
	}
}

func TestItemRecordsItsSourceLine(t *testing.T) {
	t.Parallel()
	got := items(t, "- groups: [okta/eng]\n  methods: read\n- {anyone: true}\n-\n  paths: [/admin/]\n")
	if lines := []int{got[0].Line, got[1].Line, got[2].Line}; !cmp.Equal(lines, []int{1, 3, 5}) {
		t.Errorf("item lines = %v, want [1 3 5]", lines)
	}
}

func TestItemRoundTripsThroughJSONAndYAML(t *testing.T) {
	t.Parallel()
	for _, text := range []string{fullItem, `{anyone: true}`, `{authenticated: true, methods: [GET, POST]}`,
		`{users: ["okta/<a>&\"b\"\\"], until: 2026-12-31T12:34:56+02:00}`, `{services: [ci]}`,
		`{emails: [a@b.c], mfa: 7d}`} {
		want := items(t, "- "+text)[0]
		want.Line = 0
		asJSON, err := json.Marshal(want)
		if err != nil {
			t.Fatal(err)
		}

		var got policy.Item
		if err := json.Unmarshal(asJSON, &got); err != nil {
			t.Errorf("Unmarshal(%s): %v", asJSON, err)
		}
		if d := cmp.Diff(want, got); d != "" {
			t.Errorf("the item changed in the JSON round trip (-want +got):\n%s", d)
		}

		asYAML := items(t, "["+string(asJSON)+"]")[0]
		if d := cmp.Diff(want, asYAML, cmpopts.IgnoreFields(policy.Item{}, "Line")); d != "" {
			t.Errorf("the item changed when its JSON %s was read as YAML (-want +got):\n%s", asJSON, d)
		}
	}
}

func TestItemDecodingRejectsInvalidInput(t *testing.T) {
	t.Parallel()
	for name, tc := range map[string]struct{ text, want string }{
		"unknown key":              {"- groups: [okta/eng]\n  pathes: [/x/]", `items:2:3: [0]: unknown field "pathes": did you mean "paths"?`},
		"a key that no node feeds": {"- {countries: [KP]}", `items:1:4: [0]: unknown field "countries"`},
		"key twice":                {"- {\"methods\": read, 'methods': write}", `already defined`},
		"no mapping":               {"- anyone", "must be a mapping"},
		"scalar for a list":        {"- {groups: okta/eng}", "must be a list"},
		"list in a list":           {"- {groups: [[okta/eng]]}", "must be a string"},
		"null":                     {"- {groups: }", "must be a list"},
		"null for an item":         {"- \n- {anyone: true}", "must be a mapping"},
		"null in a list":           {"- {groups: [~]}", "must be a string"},
		"empty list":               {"- {groups: []}", "must not be an empty list"},
		"empty string":             {`- {groups: [""]}`, "must be a string"},
		"anyone: false":            {"- {anyone: false}", "false has no meaning"},
		"authenticated: yes":       {"- {authenticated: yes}", "must be true or false"},
		"duration":                 {"- {anyone: true, mfa: 1 hour}", `[0].mfa: "1 hour" is not a duration`},
		"negative duration":        {"- {anyone: true, mfa: -1h}", "must be positive"},
		"duration in microseconds": {"- {anyone: true, mfa: 5us}", "whole milliseconds"},
		"number as duration":       {"- {anyone: true, mfa: 60}", "is not a duration"},
		"time without a zone":      {"- {anyone: true, until: 2026-12-31T09:00}", "is not a time"},
		"time without zone":        {`- {anyone: true, until: "2026-12-31T00:00"}`, "is not a time"},
		"merge key":                {"- &a {anyone: true}\n- {<<: *a}", "aliases and merge keys"},
		"all at once":              {"- {groups: [], pathes: [/x/]}", "specify at least one value\nitems:1:16: "},
	} {
		if _, err := parseItems(tc.text); !fault.Is(err, fault.Invalid) || !strings.Contains(err.Error(), tc.want) {
			t.Errorf("%s: got error %v, want an Invalid error with %q", name, err, tc.want)
		}
	}
}

func FuzzItem(f *testing.F) {
	for _, seed := range []string{
		fullItem, `{"groups": ["okta/eng"], "methods": ["GET"]}`, `{anyone: true, until: "2026-12-31T00:00:00.5Z"}`, `{"mfa": null}`,
		`&a [*a]`, `{<<: {}}`, `{"users":["\ud800"]}`, "{? a : b}", "!!map {anyone: !!bool true}",
	} {
		f.Add(seed)
	}

	f.Fuzz(func(t *testing.T, text string) {
		if read, err := parseItems("- " + text); len(text) < 4096 && err == nil {
			for _, it := range read {
				checkItemRoundTrip(t, it)
			}
		}

		var fromJSON policy.Item
		if json.Unmarshal([]byte(text), &fromJSON) == nil {
			checkItemRoundTrip(t, fromJSON)
		}
	})
}

// checkItemRoundTrip checks that a decoded item survives a JSON round trip, and that compiling it does not
// panic.
func checkItemRoundTrip(t *testing.T, it policy.Item) {
	t.Helper()
	it.Line = 0
	b, err := json.Marshal(it)
	if err != nil {
		t.Fatal(err)
	}

	var again policy.Item
	if err := json.Unmarshal(b, &again); err != nil {
		t.Fatalf("Unmarshal(%s): %v", b, err)
	}
	if d := cmp.Diff(it, again, cmpopts.EquateEmpty()); d != "" { // Compile refuses empty lists
		t.Fatalf("the item changed in the JSON round trip (-before +after):\n%s", d)
	}

	s, err := policy.Compile(policy.Source{Routes: []policy.Route{{Name: "wiki", Allow: []policy.Item{it}},
		{Name: "other", Deny: []policy.Item{it}}}})
	if err == nil {
		s.Decide(anaReads())
	}
}
