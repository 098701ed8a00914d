package proxy_test

import (
	"bytes"
	"encoding/base64"
	"encoding/json"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/node/signin/session"
)

const groupRoutes = `---
kind: Route
name: no-contractors
hosts: [files.example.com]
upstreams: [{url: http://APP}]
identity_providers: [okta]
allow: [{authenticated: true}]
deny: [{groups: [okta/contractors]}]
---
kind: Route
name: everybody
hosts: [news.example.com]
upstreams: [{url: http://APP}]
identity_providers: [okta]
allow: [{authenticated: true}]
`

func TestUnknownGroupsAreDeniedOnlyByRoutesWithGroupRules(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t, options{routes: routesYAML + groupRoutes})
	who := identity.Identity{Subject: "okta/00u1", GroupsUnknown: true, GroupsCause: identity.GroupsTooMany, AuthTime: mesh.now}
	token, _, err := session.NewMinter(mesh.keys, nil).Mint(mesh.views.Load(), session.Grant{Identity: who})
	if err != nil {
		t.Fatal(err)
	}
	cookie := &http.Cookie{Name: session.CookieName, Value: token}

	for _, host := range []string{"files.example.com", "billing.example.com"} {
		r := mesh.request(http.MethodGet, host, "/", cookie)
		r.Header.Set("Accept", browser)
		if res := mesh.do(r); res.StatusCode != http.StatusForbidden ||
			!strings.Contains(res.body, "too many groups") || strings.Contains(res.body, "few minutes") ||
			!strings.Contains(res.body, "did not send an email address") {
			t.Errorf("%s: response = %d %s, want a 403 page that mentions too many groups and the missing email, and does not suggest waiting",
				host, res.StatusCode, res.body)
		}
	}

	for _, d := range mesh.awaitRecords("decision", 2) {
		if d.Decision != "deny" || d.Detail["groups_cause"] != identity.GroupsTooMany ||
			!strings.Contains(d.Reason, "groups of this user are not known") {
			t.Errorf("decision record = %+v, want a deny because the groups are unknown, with the cause GroupsTooMany", d)
		}
	}

	saw := mesh.get("news.example.com", "/", cookie).echo(t)
	if saw.Headers.Get("X-Iapmesh-Jwt-Assertion") == "" {
		t.Error("the application of a route without group rules got no assertion, want the user served")
	}

	var said struct {
		Incomplete bool `json:"groups_incomplete"`
	}
	if res := mesh.get("news.example.com", "/.iapmesh/user", cookie); json.Unmarshal([]byte(res.body),
		&said) != nil || !said.Incomplete {
		t.Errorf("/.iapmesh/user = %s, want groups_incomplete: true", res.body)
	}
}

func TestUserWithUnknownGroupsIsUnaffectedIfNoRuleUsesTheirGroups(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t, options{routes: routesYAML + strings.ReplaceAll(groupRoutes, "okta/contractors", "other/contractors") +
		"deny: [{users: [okta/00u1]}]\n"})
	who := identity.Identity{Subject: "okta/00u1", GroupsUnknown: true, AuthTime: mesh.now}
	token, _, err := session.NewMinter(mesh.keys, nil).Mint(mesh.views.Load(), session.Grant{Identity: who})
	if err != nil {
		t.Fatal(err)
	}
	cookie := &http.Cookie{Name: session.CookieName, Value: token}

	if res := mesh.get("files.example.com", "/", cookie); res.StatusCode != http.StatusOK {
		t.Errorf("a deny rule for another provider's group refused the user, want 200: %s", res.body)
	}
	if res := mesh.get("news.example.com", "/", cookie); res.StatusCode != http.StatusForbidden ||
		strings.Contains(res.body, "groups") {
		t.Errorf("response for a denied user = %d %s, want a 403 that does not mention groups", res.StatusCode, res.body)
	}
}

// Applications reject headers larger than 8 KiB, which is too small for 150 Entra ID groups.
func TestAssertionListsOnlyPolicyGroupsByDefault(t *testing.T) {
	t.Parallel()
	groups := make([]string, 0, 150)
	for i := range cap(groups) {
		groups = append(groups, fmt.Sprintf("okta/9c0d3b54-0000-4000-8000-%012d", i))
	}

	for name, tc := range map[string]struct {
		setting    string
		want       []string
		incomplete bool
		fits       bool
	}{
		"by default": {"", []string{groups[3], groups[77]}, true, true},
		"all":        {", groups: all", groups, false, false},
		"none":       {", groups: none", []string{}, true, true},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			mesh := newTestMesh(t, options{routes: `---
kind: Route
name: shop
hosts: [billing.example.com]
upstreams: [{url: http://APP}]
identity_providers: [okta]
allow: [{groups: [` + groups[3] + `]}]
deny: [{groups: [` + groups[77] + `], paths: [/admin/]}]
assertion: {claim_headers: {X-Forwarded-Groups: groups}` + tc.setting + `}
---
kind: Route
name: other
hosts: [other.example.com]
upstreams: [{url: http://APP}]
identity_providers: [okta]
allow: [{groups: [` + groups[5] + `]}]
`})

			r := mesh.request(http.MethodGet, "billing.example.com", "/", nil)
			cookies, _ := mesh.renewable(0, nil, groups...)
			for _, c := range cookies {
				r.AddCookie(c)
			}
			saw := mesh.do(r).echo(t).Headers

			var claims struct {
				Groups     []string `json:"groups"`
				Incomplete bool     `json:"groups_incomplete"`
			}
			payload := strings.Split(saw.Get("X-Iapmesh-Jwt-Assertion"), ".")[1]
			if data, err := base64.RawURLEncoding.DecodeString(payload); err != nil ||
				json.Unmarshal(data, &claims) != nil {
				t.Fatalf("cannot decode the assertion's payload %q", payload)
			}

			if !slices.Equal(claims.Groups, tc.want) || claims.Incomplete != tc.incomplete {
				t.Errorf("the assertion has groups %q with incomplete = %t, want %q and %v",
					claims.Groups, claims.Incomplete, tc.want, tc.incomplete)
			}
			if got := saw.Get("X-Forwarded-Groups"); got != strings.Join(tc.want, ",") {
				t.Errorf("X-Forwarded-Groups = %q, want the groups %q", got, tc.want)
			}

			var head bytes.Buffer
			if err := saw.Write(&head); err != nil || head.Len() < 8<<10 != tc.fits {
				t.Errorf("the request headers total %d bytes, want under 8 KiB = %v", head.Len(), tc.fits)
			}
		})
	}
}
