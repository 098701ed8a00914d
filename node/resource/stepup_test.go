package resource_test

import (
	"net/netip"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/policy"
)

func TestStepUpsListOptionsThatGrantAccess(t *testing.T) {
	t.Parallel()
	now := time.Date(2027, 1, 4, 12, 0, 0, 0, time.UTC)
	type edit = func(*identity.Identity)
	var (
		freshMFA = func(i *identity.Identity) { i.AuthTime = now }
		phr      = func(i *identity.Identity) { i.ACR = []string{"phr"} }
		onPhone  = func(i *identity.Identity) { i.Device = &identity.Device{Authority: "phones"} }
		atGitHub = func(i *identity.Identity) { i.Subject, i.Groups = "hub/1", nil }
	)
	const all = "{authenticated: true}"
	for name, tc := range map[string]struct {
		allow, deny, forbid string
		edit                edit
		want                string // the expected step-up options, separated by spaces
	}{
		"mfa":             {allow: `{groups: [okta/eng], mfa: 1h}`, want: "mfa"},
		"acr":             {allow: `{groups: [okta/eng], acr: [phr, phrh]}`, want: "acr=phr,acr=phrh"},
		"device":          {allow: `{groups: [okta/eng], devices: laptops}`, want: "device=laptops"},
		"several devices": {allow: `{groups: [okta/eng], devices: [phones, laptops]}`, want: "device=laptops,device=phones"},
		"another device":  {allow: `{groups: [okta/eng], devices: laptops}`, edit: onPhone, want: "device=laptops"},
		"all three": {allow: `{groups: [okta/eng], mfa: 1h, acr: phr, devices: laptops}`,
			want: "mfa,acr=phr,device=laptops"},
		"the device stays": {allow: `{groups: [okta/eng], mfa: 1h, devices: phones}`, edit: onPhone, want: "mfa"},
		"a new authentication loses the class": {allow: `{groups: [okta/eng], mfa: 1h, acr: phr}`, edit: phr,
			want: "mfa,acr=phr"},
		"the factor stays for a device": {allow: `{groups: [okta/eng], mfa: 1h, devices: laptops}`, edit: freshMFA,
			want: "device=laptops"},
		"alternatives": {allow: `{groups: [okta/eng], devices: laptops}, {groups: [okta/eng], acr: phr}, ` +
			`{groups: [okta/eng], mfa: 1h}`, want: "mfa acr=phr device=laptops"},
		"a way that asks for more": {allow: `{groups: [okta/eng], mfa: 1h, acr: phr}, {groups: [okta/eng], mfa: 1h}`,
			want: "mfa"},
		"the class of other users": {allow: `{groups: [okta/dba], acr: low}, {groups: [okta/eng], acr: phr}`,
			want: "acr=phr"},
		"each device with its class": {allow: `{groups: [okta/eng], acr: low, devices: laptops}, ` +
			`{groups: [okta/eng], acr: phr, devices: phones}`, want: "acr=low,device=laptops acr=phr,device=phones"},
		"only phones need a factor": {allow: `{groups: [okta/eng], devices: laptops}, ` +
			`{groups: [okta/eng], mfa: 1h, devices: [laptops, phones]}`, want: "device=laptops mfa,device=phones"},
		"only one class needs a factor": {allow: `{groups: [okta/eng], acr: phr}, ` +
			`{groups: [okta/eng], mfa: 1h, acr: [low, phr]}`, want: "acr=phr mfa,acr=low"},
		"more classes than a way can have": {allow: `{groups: [okta/eng], acr: [a, b, c, d, e, f, g, h, i]}`,
			want: "acr=a,acr=b,acr=c,acr=d,acr=e,acr=f,acr=g,acr=h"},
		"not entitled":     {allow: `{groups: [okta/dba], mfa: 1h, acr: phr, devices: laptops}`},
		"another network":  {allow: `{groups: [okta/eng], devices: laptops, ips: [10.0.0.0/8]}`},
		"denied":           {allow: `{groups: [okta/eng], mfa: 1h, devices: laptops}`, deny: `{groups: [okta/eng]}`},
		"a recent sign-in": {allow: all, forbid: `when { context.session.authAge > duration("1h") }`, want: "fresh"},
		"a forbid for classes": {allow: all, forbid: `unless { context.session.acr.contains("phr") }`,
			want: "acr=phr"},
		"any device": {allow: all, forbid: `when { context.session.devices.isEmpty() }`,
			want: "device=laptops,device=phones"},
		"a forbidden device": {allow: `{groups: [okta/eng], devices: [laptops, phones]}`,
			forbid: `when { context.session.devices.contains("phones") }`, want: "device=laptops"},
		"GitHub cannot ask again": {allow: `{authenticated: true, mfa: 1h}, {authenticated: true, acr: phr}`, edit: atGitHub},
		"GitHub with a device":    {allow: `{authenticated: true, devices: laptops}`, edit: atGitHub, want: "device=laptops"},
		"a service": {allow: `{authenticated: true, devices: laptops}`,
			edit: func(i *identity.Identity) { *i = identity.Service("ci", nil) }},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			fields := "identity_providers: [okta, hub], tags: {accept: 'open_provider condition_void'}, allow: [" + tc.allow + "]"
			if tc.deny != "" {
				fields += ", deny: [" + tc.deny + "]"
			}
			text := baseMeshYAML + twoAuthorities() + deviceRoute(fields) +
				"--- {kind: IdentityProvider, name: hub, preset: github, oidc: {client_id: c, client_secret: {secret: s}}}\n"
			if tc.forbid != "" {
				text += `--- {kind: Policy, name: p, cedar: '@id("f") forbid (principal, action, resource) ` + tc.forbid + ";'}"
			}

			config, got, said := applyAfter(nil, text)
			if got == refused {
				t.Fatalf("apply refused the configuration: %s", said)
			}

			who := identity.Identity{Subject: "okta/ana", Groups: []string{"okta/eng"}, AMR: []string{"mfa"},
				AuthTime: now.Add(-2 * time.Hour)}
			if tc.edit != nil {
				tc.edit(&who)
			}

			allowed := func(who identity.Identity) bool {
				return config.Policy.Decide(&policy.Request{Principal: who, Route: "app", Method: "GET", Path: "/",
					Host: "app.example.com", SourceIP: netip.MustParseAddr("192.0.2.1"), Region: "eu", Now: now}).Allow
			}
			if allowed(who) {
				t.Fatal("the user is allowed without a step-up, so the case tests nothing")
			}

			var ways []string
			for _, way := range config.StepUps(config.Route("app"), who, now, allowed) {
				ways = append(ways, way.String())
			}
			if got := strings.Join(ways, " "); got != tc.want {
				t.Errorf("StepUps = %q, want %q", got, tc.want)
			}
		})
	}
}
