package proxy_test

import (
	"net/http"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/audit"
)

// siteYAML defines two hosts that protect /admin: site with a separate route, and shop with a deny rule.
const siteYAML = `---
kind: Route
name: site
hosts: [site.example.com]
upstreams: [{url: http://APP}]
identity_providers: [okta]
allow: [{anyone: true}]
EXACT
---
kind: Route
name: admin
hosts: [site.example.com]
path: /admin
upstreams: [{url: http://APP}]
identity_providers: [okta]
allow: [{groups: [okta/admins]}]
---
kind: Route
name: shop
hosts: [shop.example.com]
upstreams: [{url: http://APP}]
identity_providers: [okta]
allow: [{authenticated: true}]
deny: [{groups: [okta/staff], paths: [/admin/, =/orders]}]
`

func TestAlternativePathSpellingsDoNotBypassPolicy(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t, options{routes: strings.Replace(siteYAML, "EXACT", "", 1)})
	staff, _ := mesh.signInAs("okta/staff")
	others, _ := mesh.signInAs("okta/others")
	admin, _ := mesh.signInAs("okta/admins")

	for path, want := range map[string]int{"/admin": http.StatusOK, "/admin.js": http.StatusOK,
		"/Admin": http.StatusForbidden} {
		if got := mesh.get("site.example.com", path, admin).StatusCode; got != want {
			t.Errorf("%s: status for an administrator = %d, want %d", path, got, want)
		}
	}

	const ok, no = http.StatusOK, http.StatusForbidden
	for _, tc := range []struct {
		host, path    string
		staff, others int
	}{
		{"site", "/", ok, ok}, {"site", "/Foo/Bar.js", ok, ok}, {"site", "/administrator", ok, ok},
		{"site", "/Administrator/", ok, ok},
		{"site", "/admin", no, no}, {"site", "/Admin", no, no}, {"site", "/ADMIN/x", no, no},
		{"site", "/admin./x", no, no}, {"site", "/admin%20/x", no, no},
		{"site", "/adm%C4%B1n", no, no}, {"site", "/admin.json", no, no}, {"site", "/admin%3Fx.css", no, no},
		{"site", "/(S(x))/admin", no, no}, {"site", "/%3Fx", ok, ok}, {"site", "/Admin::$DATA", no, no},
		{"shop", "/", ok, ok}, {"shop", "/Foo", ok, ok}, {"shop", "/admin.js", no, ok},
		{"shop", "/Orders/7", ok, ok},
		{"shop", "/admin/x", no, ok}, {"shop", "/Admin/x", no, ok}, {"shop", "/orders", no, ok},
		{"shop", "/orders/", no, ok}, {"shop", "/order%C5%BF", no, ok},
	} {
		if got := mesh.get(tc.host+".example.com", tc.path, staff).StatusCode; got != tc.staff {
			t.Errorf("%s%s: status for the group staff = %d, want %d", tc.host, tc.path, got, tc.staff)
		}
		if got := mesh.get(tc.host+".example.com", tc.path, others).StatusCode; got != tc.others {
			t.Errorf("%s%s: status for the group others = %d, want %d", tc.host, tc.path, got, tc.others)
		}
	}
}

func TestRefusedPathSpellingIsExplainedAndAudited(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t, options{routes: strings.Replace(siteYAML, "EXACT", "", 1)})
	staff, _ := mesh.signInAs("okta/staff")

	for i, tc := range []struct {
		host   string
		cookie *http.Cookie
		reason string
	}{
		{"site.example.com", nil,
			"the application may take the path for another spelling of it, which is another route's"},
		{"shop.example.com", staff,
			"the application may take the path for another spelling of it: forbidden by shop!0"},
	} {
		res := mesh.get(tc.host, "/Admin/x", tc.cookie)
		if res.StatusCode != http.StatusForbidden || res.code() != "other_spelling" ||
			!strings.Contains(res.body, "exact_paths") {
			t.Errorf("%s: status %d, body %s; want 403 with the code other_spelling and a hint at exact_paths",
				tc.host, res.StatusCode, res.body)
		}

		records := mesh.awaitRecords(audit.KindDecision, i+1)
		if last := records[i]; last.Decision != audit.Deny || last.Path != "/Admin/x" || last.Reason != tc.reason {
			t.Errorf("%s: audit record = %+v, want a denial of /Admin/x with the reason %q", tc.host, last, tc.reason)
		}
	}
}

func TestExactPathsTreatsSpellingsAsDistinct(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t, options{routes: strings.Replace(siteYAML, "EXACT", "exact_paths: true", 1)})
	if got := mesh.get("site.example.com", "/Admin", nil).StatusCode; got != http.StatusOK {
		t.Errorf("status of /Admin = %d, want 200", got)
	}
	if got := mesh.get("site.example.com", "/admin", nil).StatusCode; got != http.StatusUnauthorized {
		t.Errorf("status of /admin = %d, want 401", got)
	}
}

// WebDAV's MOVE and COPY name the path to write to in the Destination header.
func TestWebDAVDestinationIsAuthorized(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t, options{routes: strings.Replace(siteYAML, "EXACT", "", 1)})
	staff, _ := mesh.signInAs("okta/staff")

	for _, tc := range []struct {
		host, method, to string
		want             int
	}{
		{"shop", "MOVE", "https://shop.example.com/b%20c?x", http.StatusOK}, {"shop", "COPY", "/b", http.StatusOK},
		{"shop", "MOVE", "", http.StatusOK},
		{"shop", "MOVE", "https://shop.example.com/admin/b", http.StatusForbidden},
		{"shop", "COPY", "/Admin/b", http.StatusForbidden},
		{"shop", "MOVE", "https://other.example.com/b", http.StatusBadRequest},
		{"shop", "MOVE", "/x/../admin/b", http.StatusBadRequest}, {"shop", "MOVE", "//x/admin/b",
			http.StatusBadRequest}, {"shop", "MOVE", "https:admin/b", http.StatusBadRequest},
		{"site", "COPY", "/admin/b", http.StatusBadRequest}, {"shop", "GET", "Paris", http.StatusOK},
	} {
		r := mesh.request(tc.method, tc.host+".example.com", "/a", staff)
		if tc.to != "" {
			r.Header.Set("Destination", tc.to)
		}
		if res := mesh.do(r); res.StatusCode != tc.want {
			t.Errorf("%s to %s: status %d (body %s), want %d", tc.method, tc.to, res.StatusCode, res.body, tc.want)
		}
	}
}
