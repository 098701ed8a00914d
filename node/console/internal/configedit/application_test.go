package configedit_test

import (
	"encoding/json"
	"testing"

	"github.com/iapmesh/iapmesh/node/console/internal/configedit"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/policy"
	"github.com/iapmesh/iapmesh/testkit/must"
)

func webApplication(group string) configedit.Application {
	return configedit.Application{Type: configedit.Web, Name: "new", Host: "new.example.com",
		Upstream: "http://127.0.0.1:1", Provider: "dev", Group: group}
}

func rulesOf(r *resource.Route) string {
	return string(must.Get(json.Marshal(append([]policy.Item{}, r.Allow...))))
}

// checkForms checks that Add application and Give access turn each input into the given rules, and that
// Remove access removes those rules for the same input.
func checkForms(t *testing.T, rules map[string]string) {
	t.Helper()
	config := compile(t, "[]")

	for input, want := range rules {
		t.Run(input, func(t *testing.T) {
			added, err := configedit.NewRoute(config, webApplication(input))
			must.Do(t, err)
			granted, _, err := configedit.Grant(config, config.Route("wiki"), input, nil)
			must.Do(t, err)
			if rulesOf(added) != want || rulesOf(granted) != want {
				t.Errorf("NewRoute gives the rules %s and Grant gives %s, want %s from both",
					rulesOf(added), rulesOf(granted), want)
			}

			again, _, err := configedit.Grant(config, granted, input, nil)
			must.Do(t, err)
			removed, _, err := configedit.Revoke(config, granted, input)
			must.Do(t, err)
			if rulesOf(again) != want || len(removed.Allow) > 0 {
				t.Errorf("rules after a second grant = %s, want them unchanged; rules after the removal = %s, want none",
					rulesOf(again), rulesOf(removed))
			}
		})
	}
}

func TestReleasedFormInputsKeepTheirMeaning(t *testing.T) {
	t.Parallel()
	checkForms(t, map[string]string{
		"ana@example.com":          `[{"emails":["ana@example.com"]}]`,
		"user:dev/1":               `[{"users":["dev/1"]}]`,
		"user:dev/ana@example.com": `[{"users":["dev/ana@example.com"]}]`,
		"user:dev/cn=ana,ou=staff": `[{"users":["dev/cn=ana,ou=staff"]}]`,
		"dev/eng":                  `[{"groups":["dev/eng"]}]`,
		"dev/eng.team":             `[{"groups":["dev/eng.team"]}]`,
		"dev/everyone":             `[{"groups":["dev/everyone"]}]`,
		"dev/team@example.com":     `[{"groups":["dev/team@example.com"]}]`,
		"dev/acme/platform":        `[{"groups":["dev/acme/platform"]}]`,
		"dev//eng":                 `[{"groups":["dev//eng"]}]`,
		"dev/group:eng":            `[{"groups":["dev/group:eng"]}]`,
		"dev/cn=eng,ou=groups":     `[{"groups":["dev/cn=eng,ou=groups"]}]`,
		"dev/Acme, example.com":    `[{"groups":["dev/Acme, example.com"]}]`,
		"service/deploy":           `[{"groups":["service/deploy"]}]`,
		"service/ci@example.com":   `[{"groups":["service/ci@example.com"]}]`,
		"temporary/oncall":         `[{"groups":["temporary/oncall"]}]`,
	})
}

func TestFormsAcceptSameInputAsSetupCommand(t *testing.T) {
	t.Parallel()
	checkForms(t, map[string]string{
		"everyone":            `[{"authenticated":true}]`,
		"example.com":         `[{"domains":["example.com"]}]`,
		"*@example.com":       `[{"domains":["example.com"]}]`,
		"eng":                 `[{"groups":["dev/eng"]}]`,
		"group:eng.team":      `[{"groups":["dev/eng.team"]}]`,
		"group:everyone":      `[{"groups":["dev/everyone"]}]`,
		"group:acme/platform": `[{"groups":["dev/acme/platform"]}]`,

		"example.com, group:a, ana@example.org, group:b": `[{"domains":["example.com"]},` +
			`{"groups":["dev/a","dev/b"]},{"emails":["ana@example.org"]}]`,
	})
}

func TestNewRouteAddsDefaultSchemeAndPortToUpstream(t *testing.T) {
	t.Parallel()
	config := compile(t, "[]")

	for _, tc := range []struct{ kind, address, ca, want string }{
		{configedit.Web, "10.0.0.5:8080", "", "http://10.0.0.5:8080"},
		{configedit.Web, "10.0.0.5:8443", config.DeviceAuthorities["laptops"].CA, "https://10.0.0.5:8443"},
		{configedit.Web, "unix:/run/wiki.sock", "", "unix:/run/wiki.sock"},
		{configedit.SSH, "10.0.0.4", "", "ssh://10.0.0.4:22"},
		{configedit.Web, "my_app-1:65535", "", "http://my_app-1:65535"},
		{configedit.Web, "[::1]:80", "", "http://[::1]:80"},
		{configedit.Web, "https://Wiki.internal.", "", "https://Wiki.internal."},

		// Cases without want must be rejected.
		{kind: configedit.Web, address: "127.0.0.1:99999"},
		{kind: configedit.Web, address: "https://wiki:0"},
		{kind: configedit.Web, address: "28100"},
		{kind: configedit.Web, address: "10.0.0.256:80"},
		{kind: configedit.Web, address: "a,b:80"},
		{kind: configedit.Web, address: "a..b"},
		{kind: configedit.SSH, address: "2222"},
		{kind: configedit.Web, address: "ssh://10.0.0.4"},
		{kind: configedit.SSH, address: "unix:/run/ssh.sock"},
		{kind: configedit.Database, address: "10.0.0.7:5432"},
	} {
		a := webApplication("eng")
		a.Type, a.Upstream, a.CA = tc.kind, tc.address, tc.ca
		if tc.kind == configedit.SSH {
			a.Accounts, a.HostKey = []string{"deploy"}, config.Route("ssh").Upstreams[0].HostKey
		}

		r, err := configedit.NewRoute(config, a)
		if (err != nil) != (tc.want == "") || err == nil && r.Upstreams[0].URL != tc.want {
			t.Errorf("NewRoute(%s, %s) = %+v, %v; want upstream %q, or an error if that is empty",
				tc.kind, tc.address, r, err, tc.want)
		}
	}
}

func TestNewRouteConfiguresUsernameAndGroupsHeaders(t *testing.T) {
	t.Parallel()
	form := webApplication("everyone")
	form.UsernameHeader, form.GroupsHeader = "Remote-User", "Remote-Groups"

	route := must.Get(configedit.NewRoute(compile(t, "[]"), form))

	const want = `{"groups":"all","claim_headers":{"Remote-Groups":"groups","Remote-User":"username"},` +
		`"bare_groups":true}`
	if got := string(must.Get(json.Marshal(route.Assertion))); got != want {
		t.Errorf("assertion = %s, want %s", got, want)
	}
}
