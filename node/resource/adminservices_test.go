package resource_test

import (
	"fmt"
	"net/http"
	"net/netip"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/policy"
	"github.com/iapmesh/iapmesh/testkit/must"
)

const adminServicesMesh = `
{kind: Settings, name: mesh, issuer: 'https://auth.example.com', sign_in_host: auth.example.com,
  console: {hosts: [console.example.com], command_line: true, viewers: [service/plan]}}
---
{kind: Zone, name: shop, editors: {hosts: [shop.example.com], groups: [service/team]}}
---
{kind: Service, name: viewer, groups: [plan, jobs],
  tokens: [{issuer: 'https://ci.example.com', claims: {sub: a}}]}
---
{kind: Service, name: editor, groups: [team, jobs],
  tokens: [{issuer: 'https://ci.example.com', claims: {sub: b}}]}
---
{kind: Service, name: plain}
---
kind: Route
name: wiki
hosts: [wiki.example.com]
answer: {status: 200}
`

func TestServiceWithRoleOpensOnlyRoutesThatNameIt(t *testing.T) {
	t.Parallel()
	const (
		all       = "[viewer editor plain]"
		plain     = "[plain]"
		atPrivate = `context.http.path == "/private"`
	)
	cedar := func(text string) string {
		return fmt.Sprintf("---\n{kind: Policy, name: p, cedar: %q}", `@id("p") `+text)
	}
	permit := func(clauses string) string {
		return cedar("permit (principal, action, resource) " + clauses + ";")
	}

	// Each case lists the Services that may open /public and /private.
	for rules, want := range map[string][2]string{
		"allow: [{authenticated: true}]":                                          {plain, plain},
		"allow: [{authenticated: true, paths: [/public/]}]":                       {plain, "[]"},
		"allow: [{anyone: true}]":                                                 {all, all},
		"allow: [{anyone: true, paths: [/public/]}, {authenticated: true}]":       {all, plain},
		"allow: [{authenticated: true}, {services: [viewer], paths: [/public/]}]": {"[viewer plain]", plain},
		"allow: [{groups: [service/jobs]}]": {
			"[viewer editor]", "[viewer editor]"},

		cedar("permit (principal is Service, action, resource);"): {plain, plain},
		permit(""): {all, all},
		permit("unless { principal is Anonymous }"):                      {plain, plain},
		permit("unless { principal is Anonymous && " + atPrivate + " }"): {all, plain},
		permit(`when { principal == Service::"editor" || principal is Service && ` + atPrivate + " }"): {
			"[editor]", "[editor plain]"},
		permit(`when { principal is Service } ` +
			`unless { principal in Group::"service/jobs" && ` + atPrivate + " }"): {
			plain, plain},
		"allow: [{anyone: true}]\n" +
			cedar("forbid (principal is Anonymous, action, resource) when { "+atPrivate+" };"): {
			all, plain},
	} {
		docs, err := resource.Parse("mesh.yaml", []byte(adminServicesMesh+rules))
		must.Do(t, err)
		config, err := resource.Compile(docs, nil)
		must.Do(t, err)

		for i, path := range []string{"/public", "/private"} {
			var allowed []string
			for _, name := range []string{"viewer", "editor", "plain"} {
				request := policy.Request{Principal: must.Get(config.Policy.Service(name)), Method: http.MethodGet,
					Host: "wiki.example.com", Path: path, SourceIP: netip.MustParseAddr("192.0.2.1"), Region: "eu",
					Now: time.Now()}
				d := config.Decide(config.Route("wiki"), request, nil)
				if d.Allow {
					allowed = append(allowed, name)
				}

				request.Route = "wiki"
				listed := config.Policy.Access(&request, func(q *policy.Request) bool { return q.Path == path })
				if (len(listed.Allow) > 0) != d.Allow {
					t.Errorf("%s\naccess of %s to %s = %+v, but the decision is %+v", rules, name, path, listed, d)
				}
			}

			if got := fmt.Sprint(allowed); got != want[i] {
				t.Errorf("%s\n%s is open to %s, want %s", rules, path, got, want[i])
			}
		}
	}
}
