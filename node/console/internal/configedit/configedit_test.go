package configedit_test

import (
	"encoding/json"
	"net/netip"
	"reflect"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/node/console/internal/configedit"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/policy"
	"github.com/iapmesh/iapmesh/testkit/must"
)

const mesh = `kind: DeviceAuthority
name: laptops
ca: |
  -----BEGIN CERTIFICATE-----
  MIHyMIGloAMCAQICAQEwBQYDK2VwMBIxEDAOBgNVBAMMB0xhcHRvcHMwHhcNMjYx
  MjI4MjMyMDI3WhcNMzYxMjI1MjMyMDI3WjASMRAwDgYDVQQDDAdMYXB0b3BzMCow
  BQYDK2VwAyEAnzIv75h4heXd0OKyphw3uvr4exFdaJ5A1h9prETwcZSjIDAeMA8G
  A1UdEwEB/wQFMAMBAf8wCwYDVR0PBAQDAgEGMAUGAytlcANBADL9yKSgDBsit8Nq
  tKSZzITn5HSlESX9pnOEKop5nMgfxt97Ot15+uC5gw8noGI/A3xnUedz0hXO1nGw
  bkaTpgE=
  -----END CERTIFICATE-----
---
{kind: Settings, name: mesh, issuer: "https://auth.example.com", sign_in_host: auth.example.com, device_url: "https://device.example.com:8444"}
---
{kind: IdentityProvider, name: dev, oidc: {issuer: "https://idp.example.com", client_id: mesh, client_secret: {secret: idp}}}
---
{kind: Route, name: api, hosts: [wiki.example.com], path: /v1/api, answer: {status: 200}, identity_providers: [dev]}
---
{kind: Route, name: ssh, hosts: [ssh.example.com], identity_providers: [dev], ssh: {accounts: [deploy, root]},
 upstreams: [{url: "ssh://127.0.0.1:22", host_key: "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIHW7pQ0m2Yc1r8kK3dVf6sLx9TgB4nZe5uJaXo0iNhRw"}]}
---
kind: Route
name: wiki
hosts: [wiki.example.com]
identity_providers: [dev]
answer: {status: 200}
allow: `

// compile returns a configuration in which the route wiki has the given allow rules.
func compile(t *testing.T, allow string, more ...resource.Spec) *resource.Configuration {
	t.Helper()
	docs := must.Get(resource.Parse("mesh.yaml", []byte(mesh+allow)))
	for _, spec := range more {
		docs = append(docs, must.Get(resource.NewDocument(spec, "")))
	}
	return must.Get(resource.Compile(docs, []string{"eu"}))
}

func permit(name, condition string) resource.Spec {
	return &resource.Policy{Kind: "Policy", Name: name,
		Cedar: `@id("extra") permit (principal in Group::"dev/a", action, resource == Route::"wiki")` + condition + ";"}
}

func TestGrantNeverBypassesARequirement(t *testing.T) {
	t.Parallel()
	config := compile(t, `[{groups: [dev/a], methods: read}, {groups: [dev/b], mfa: 15m, acr: [phr, phrh]},
  {groups: [dev/c], mfa: 1h, acr: [phrh], devices: [laptops]}]`)

	r, _, err := configedit.Grant(config, config.Route("wiki"), "dev/new", nil)
	want := policy.Item{Groups: []string{"dev/new"}, MFA: policy.Duration(15 * time.Minute), ACR: []string{"phrh"},
		Devices: []string{"laptops"}}
	if err != nil || !reflect.DeepEqual(r.Allow[3], want) {
		t.Fatalf("Grant = %+v, %v; want a new rule with the strictest requirements of the existing rules", r, err)
	}

	if again, _, _ := configedit.Grant(config, r, "dev/new", nil); !reflect.DeepEqual(again, r) {
		t.Errorf("rules after a second grant = %+v, want them unchanged", again.Allow)
	}
	if _, _, err := configedit.Grant(config, config.Route("ssh"), "dev/new", nil); err == nil {
		t.Error("Grant on the SSH route without accounts succeeded, want an error because it would include root")
	}

	for name, config := range map[string]*resource.Configuration{
		"conflicting rules": compile(t, "[{groups: [dev/a], acr: [phr]}, {groups: [dev/b], acr: [phrh]}]"),
		"a Cedar permit":    compile(t, "[]", permit("extra", " when { context.session has mfaAge }")),
	} {
		if _, _, err := configedit.Grant(config, config.Route("wiki"), "dev/new", nil); !fault.Is(err, fault.Invalid) {
			t.Errorf("Grant with %s: got error %v, want Invalid", name, err)
		}
	}
}

func TestRevokeDropsEmptyRulesAndReportsRemainingAccess(t *testing.T) {
	t.Parallel()
	config := compile(t, "[{groups: [dev/a], methods: read}, {groups: [dev/a, dev/b]}, {authenticated: true}]",
		permit("extra", ""))

	r, notes, err := configedit.Revoke(config, config.Route("wiki"), "dev/a")
	if err != nil {
		t.Fatal(err)
	}
	if got := string(must.Get(json.Marshal(r.Allow))); got != `[{"groups":["dev/b"]},{"authenticated":true}]` {
		t.Errorf("rules after Revoke = %s, want only dev/b and authenticated", got)
	}
	for _, want := range []string{"still allowed by allow rule 2", "does not change: extra.", "rule: dev/b."} {
		if !strings.Contains(strings.Join(notes, " "), want) {
			t.Errorf("notes = %q, want them to contain %q", notes, want)
		}
	}
}

func TestRequirementOverridesBroaderRules(t *testing.T) {
	t.Parallel()
	const open = "[{authenticated: true}]"
	before, now := compile(t, open), time.Now()

	for _, path := range []string{"", "/admin/", "/Admin"} {
		policies, notes, err := configedit.Require(before, before.Route("wiki"),
			configedit.Requirement{Path: path, MFA: "15m", Device: "laptops"})
		if err != nil || (len(notes) == 1) != (path == "") {
			t.Fatalf("Require for path %q: error %v, notes %q; want no error, and a note about the route api only for the empty path",
				path, err, notes)
		}
		after := compile(t, open, policies...)
		if refs := configedit.Requirements(after, "wiki"); len(refs) != 2 {
			t.Errorf("path %q: Requirements = %v, want two policies", path, refs)
		}

		laptop := &identity.Device{Authority: "laptops", ID: "1", Until: now.Add(time.Hour)}
		for _, tc := range []struct {
			path, amr string
			age       time.Duration
			device    *identity.Device
			want      bool
		}{
			{"/", "pwd", 0, nil, path != ""},
			{"/admin", "pwd", 0, laptop, false},
			{"/ADMIN/users", "mfa", 0, nil, false},
			{"/admin/users", "mfa", time.Hour, laptop, false},
			{"/admin/users", "mfa", time.Minute, laptop, true},
		} {
			d := after.Policy.Decide(&policy.Request{Route: "wiki", Method: "GET", Host: "wiki.example.com",
				Path: tc.path, SourceIP: netip.IPv6Loopback(), Region: "eu", Now: now, Principal: identity.Identity{
					Subject: "dev/ana", AuthTime: now.Add(-tc.age), AMR: []string{tc.amr}, Device: tc.device}})
			if d.Allow != tc.want {
				t.Errorf("requirement on path %q, request %+v: decision = %+v, want Allow = %v", path, tc, d, tc.want)
			}
		}
	}
}

func TestRequireRejectsIneffectivePathsAndPolicyNameConflicts(t *testing.T) {
	t.Parallel()
	config := compile(t, "[]", permit("wiki-require-mfa", ""))
	for _, tc := range []struct{ route, path, want string }{
		{"wiki", "admin", "plain path"}, {"wiki", "/admin/*", "plain path"}, {"wiki", "/a/../b", "plain path"},
		{"wiki", "/v1/api/x", "the route api serves"}, {"api", "/admin", "the route wiki serves"},
		{"ssh", "/admin", "only web applications"}, {"wiki", "", "already exists"},
	} {
		_, _, err := configedit.Require(config, config.Route(tc.route), configedit.Requirement{Path: tc.path, MFA: "1h"})
		if err == nil || !strings.Contains(err.Error(), tc.want) {
			t.Errorf("Require for %+v: got error %v, want one that contains %q", tc, err, tc.want)
		}
	}
}

func TestRevokeNamesOtherRoutesOnTheHost(t *testing.T) {
	t.Parallel()
	config := compile(t, `[{groups: [dev/a]}]
---
{kind: Route, name: files, hosts: [wiki.example.com], path: /files, answer: {status: 200},
 identity_providers: [dev], allow: [{groups: [dev/a]}]}`)

	_, notes, err := configedit.Revoke(config, config.Route("wiki"), "dev/a")
	if err != nil || len(notes) != 1 || !strings.HasSuffix(notes[0], "does not change: files (/files).") {
		t.Errorf("Revoke returned notes %q and error %v, want one note that names the route files", notes, err)
	}
}

func TestNewRouteDefaultsThePort(t *testing.T) {
	t.Parallel()
	config := compile(t, "[]")

	for address, want := range map[string]string{
		"postgres://db": "postgres://db:5432", "mysql://[::1]/": "mysql://[::1]:3306", "mysql://db:1": "mysql://db:1",
	} {
		r, err := configedit.NewRoute(config, configedit.Application{Type: configedit.Database, Name: "db",
			Host: "db.example.com", Upstream: address, Region: "eu", Provider: "dev", Group: "dev/a",
			Accounts: []string{"reader"}, Secret: "db"})
		if err != nil || r.Upstreams[0].URL != want {
			t.Errorf("NewRoute with address %s = %+v, %v; want upstream %v", address, r, err, want)
		}
	}
}
