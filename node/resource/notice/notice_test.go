package notice_test

import (
	"crypto/rand"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/resource/notice"
	"github.com/iapmesh/iapmesh/testkit/must"
)

const mesh = `
{kind: Settings, name: mesh, issuer: 'https://auth.example.com', sign_in_host: auth.example.com,
  console: {hosts: [console.example.com], command_line: true, viewers: [service/plan]}}
---
{kind: IdentityProvider, name: okta, oidc: {issuer: 'https://okta.example.com', client_id: a}}
---
{kind: Service, name: ci, groups: [plan, jobs],
  tokens: [{issuer: 'https://ci.example.com', claims: {repository: shop, event: push}, admin_only: %v}]}
---
kind: Route
name: wiki
hosts: [wiki.example.com]
identity_providers: [okta]
upstreams: [{url: 'http://127.0.0.1:1'}]
%s`

func TestNoticesFlagRiskyConfiguration(t *testing.T) {
	t.Parallel()
	const (
		users  = "allow: [{authenticated: true}]\n"
		cached = "response_headers: {Cache-Control: 'public, max-age=60'}\n"
		shares = "Route/wiki: response_headers: with this Cache-Control"
		other  = "---\n{kind: Service, name: shop, tokens: [{issuer: 'https://ci.example.com', claims: "
	)

	for name, tc := range map[string]struct {
		route          string
		adminOnly, key bool
		want           string
	}{
		"remedy":                {route: other + "{repository: shop}}]}", want: "admin_only: true in tokens[0]"},
		"displaces":             {route: other + "{repository: shop}}]}", want: "lose the access of Service/shop"},
		"admin_only beside one": {route: users + other + "{repository: shop}}]}", adminOnly: true},
		"another repository":    {route: other + "{repository: blog}}]}"},

		"admin_only is listed": {route: "allow: [{services: [ci]}]", adminOnly: true, want: "do not open Route/wiki"},
		"listed, with a key":   {route: "allow: [{services: [ci]}]", adminOnly: true, key: true},
		"admin_only, no role":  {route: other + "{repository: blog}, admin_only: true}]}", want: "it has no role"},
		"admin_only editor": {route: other + "{repository: blog}, admin_only: true}], groups: [blog]}\n---\n" +
			"{kind: Zone, name: blog, editors: {groups: [service/blog], hosts: [blog.example.com]}}"},

		"override":             {route: cached + users, adminOnly: true, want: shares},
		"override with ips":    {route: cached + "allow: [{anyone: true, ips: [10.0.0.0/8]}]", want: shares},
		"override, mixed":      {route: cached + "allow: [{anyone: true, paths: [/a/]}, {groups: [okta/eng]}]", want: shares},
		"override, all public": {route: cached + "allow: [{anyone: true, methods: read, paths: [/a/]}]"},
		"no override":          {route: users + "response_headers: {Cache-Control: max-age=60, X-Kind: public}", adminOnly: true},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			docs, err := resource.Parse("mesh.yaml",
				fmt.Appendf(nil, mesh, tc.adminOnly, tc.route))
			must.Do(t, err)
			config, err := resource.Compile(docs, []string{"eu"})
			must.Do(t, err)

			now := time.Now()
			contents := keyring.Contents{Nodes: map[string]*keyring.Node{"n": {ID: "n", Region: "eu", State: keyring.NodeActive}}}
			if tc.key {
				secret := must.Get(keyring.GenerateKey([32]byte{1}, rand.Reader))
				key := must.Get(keyring.IssueKey(keyring.KeyRequest{PublicKey: secret.PublicKey(), Service: "ci", Now: now}))
				contents.Keys = map[string]*keyring.Key{key.ID: &key}
			}

			got := notice.All(t.Context(), config, keyring.NewSnapshot(revision.Revision{}, contents), now)
			if len(got) != min(len(tc.want), 1) || !strings.Contains(fmt.Sprint(got), tc.want) {
				t.Errorf("notices = %q, want one that contains %q (none if that is empty)", got, tc.want)
			}
		})
	}
}
