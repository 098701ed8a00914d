package resource_test

import (
	"net/http"
	"net/netip"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/policy"
)

const (
	serverKey = "host_key: ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA"
	template  = `{server: "*", url: "ssh://*.prod.internal:22", ` + serverKey + "}"
	listed    = `{server: web-1, url: "ssh://10.0.0.1:22", region: eu, ` + serverKey + "}, " +
		`{server: web-2, url: "ssh://10.0.0.2:22", region: us, ` + serverKey + "}, " +
		`{server: db-1, url: "ssh://10.0.0.3:22", region: eu, ` + serverKey + "}"
	twoAccounts = "ssh: {accounts: [deploy, root]}"
)

func fleetOf(upstreams, fields string) string {
	return baseMeshYAML + `--- {kind: Route, name: fleet, hosts: ["*.ssh.example.com", "*.s.example"], ` +
		"identity_providers: [okta, corp], upstreams: [" + upstreams + "], " + fields + "}\n"
}

func loginAt(host, account string, who identity.Identity) policy.Request {
	return policy.Request{Principal: who, Method: http.MethodConnect, Host: host, Path: resource.TunnelPrefix + "22",
		Operation: policy.Operation{Account: account}, SourceIP: netip.MustParseAddr("192.0.2.1"), Region: "eu",
		Now: time.Date(2027, 1, 4, 12, 0, 0, 0, time.UTC)}
}

func TestInvalidSSHFleetRouteIsRefusedOrCausesWarning(t *testing.T) {
	t.Parallel()
	change := strings.NewReplacer
	for _, tc := range []struct {
		text string
		want outcome
		says string
	}{
		{fleetOf(listed, twoAccounts+", allow: [{groups: [okta/eng], servers: [web-*, db-1]}]"), silent, ""},
		{fleetOf(template, twoAccounts+", allow: [{groups: [okta/eng]}], deny: [{servers: [db-*, vault]}]"), warned,
			"cannot check db-*, vault"},
		{fleetOf(listed, twoAccounts+", allow: [{groups: [okta/eng], servers: weeb-1}]"), warned,
			`allow[0]: server "weeb-1": the route has no such server: did you mean "web-1"?`},
		{fleetOf(listed, twoAccounts+", allow: [{groups: [okta/eng], servers: web}]"), warned, "no such server"},
		{fleetOf(listed, twoAccounts+", allow: [{groups: [okta/eng], servers: cache*}]"), warned, "no such server"},
		{fleetOf(template+", "+listed, twoAccounts), refused, "cannot have other upstreams"},
		{fleetOf(listed+", "+template, twoAccounts), refused, "cannot have other upstreams"},
		{fleetOf(change("server: web-1, ", "").Replace(listed), twoAccounts), refused, "on all upstreams or on none"},
		{fleetOf(change("web-2", "web-1").Replace(listed), twoAccounts), refused, "already has this name"},
		{fleetOf(change("web-2", "Web.2").Replace(listed), twoAccounts), refused, "must be a name of lower-case"},
		{fleetOf(change("10.0.0.3", "10.0.0.1").Replace(listed), twoAccounts), refused, "If a server had two names"},
		{fleetOf(change("10.0.0.2", "10.0.0.1").Replace(listed), twoAccounts), refused, "If a server had two names"},
		{fleetOf(change("10.0.0.2", "*.a.com").Replace(listed), twoAccounts), refused, "a template needs"},
		{fleetOf(change("*.prod", "prod").Replace(template), twoAccounts), refused, "begins with *."},
		{fleetOf(change("*.prod", "*.*").Replace(template), twoAccounts), refused, "begins with *."},
		{fleetOf(change("*.prod.internal", "*.").Replace(template), twoAccounts), refused, "begins with *."},
		{fleetOf(change("prod.internal", "0.0.1").Replace(template), twoAccounts), refused, "begins with *."},
		{fleetOf(template, twoAccounts+", health: tcp"), refused, "health: cannot be used"},
		{fleetOf(`{server: a, url: "tcp://10.0.0.1:22"}`, "title: a"), refused, "server is only for ssh://"},
		{change("*.s.example", "s.example").Replace(fleetOf(listed, twoAccounts)), refused, "the host needs a wildcard"},
	} {
		if _, got, said := applyAfter(nil, tc.text); got != tc.want || !strings.Contains(said, tc.says) {
			t.Errorf("%s\napply result = %s with %q, want %s with %q", tc.text[len(baseMeshYAML):], got, said, tc.want, tc.says)
		}
	}
}

func TestRulesRestrictAccessBySSHServerName(t *testing.T) {
	t.Parallel()
	const rules = twoAccounts + ", allow: [{authenticated: true, servers: [web-*, db-1]}], " +
		"deny: [{servers: web-2, accounts: root}]"
	ana := identity.Identity{Subject: "okta/ana"}

	for upstreams, want := range map[string]string{
		listed:   "root@web-1 deploy@web-1 deploy@web-2 root@db-1 deploy@db-1",
		template: "root@web-1 deploy@web-1 deploy@web-2 root@web-20 deploy@web-20 root@db-1 deploy@db-1",
	} {
		c, _ := compileText(t, fleetOf(upstreams, rules))
		for _, suffix := range []string{".ssh.example.com", ".s.example"} {
			var allowed []string
			for _, server := range []string{"web-1", "web-2", "web-20", "db-1", "db-10", "web", "web-", "web-_", "web-%41"} {
				for _, account := range []string{"root", "deploy"} {
					if c.Decide(c.Route("fleet"), loginAt(server+suffix, account, ana), nil).Allow {
						allowed = append(allowed, account+"@"+server)
					}
				}
			}
			if got := strings.Join(allowed, " "); got != want {
				t.Errorf("upstreams %.20s at %s: allowed logins = %s, want %s", upstreams, suffix, got, want)
			}
		}
	}
}

func TestServerDenyRuleAppliesAfterHostChange(t *testing.T) {
	t.Parallel()
	text := fleetOf(listed, twoAccounts+", allow: [{authenticated: true}], deny: [{servers: db-1}]")
	before, _, _ := applyAfter(nil, text)
	c, _, said := applyAfter(before, strings.Replace(text, "*.s.example", "*.new.example", 1))
	if said != "" || c.Decide(c.Route("fleet"), loginAt("db-1.new.example", "root",
		identity.Identity{Subject: "okta/ana"}), nil).Allow {
		t.Errorf("after the host change, apply says %q; want no message and the login to db-1 still denied", said)
	}
}

func TestPolicyIsReevaluatedInServersRegion(t *testing.T) {
	t.Parallel()
	c, _ := compileText(t, fleetOf(listed, twoAccounts+", allow: [{authenticated: true}]")+
		`--- {kind: Policy, name: p, cedar: '@id("f") forbid (principal, action, resource) `+
		`when { context.session.region == Region::"us" };'}`)
	for server, want := range map[string]bool{"web-1": true, "web-2": false} {
		r := loginAt(server+".s.example", "root", identity.Identity{Subject: "okta/ana"})
		if d := c.DecideAcrossRegions(c.Route("fleet"), r, func(string) bool { return true }); d.Allow != want {
			t.Errorf("server %s: decision = %+v, want Allow = %v", server, d, want)
		}
	}
}
