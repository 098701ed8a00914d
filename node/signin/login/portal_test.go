package login_test

import (
	"errors"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/signin/login"
	"github.com/iapmesh/iapmesh/node/signin/session"
)

func TestPortalListsApplicationsThatUserMayAccess(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	u := mesh.user()
	page := u.get(mesh.url("us", "auth", "/")) // without a session, this shows the provider chooser
	page = u.get(mesh.providerLink(page, "dev"))
	page, err := u.submit(page, ana)
	if err != nil {
		t.Fatal(err)
	}

	mesh.expectPage(page, http.StatusOK, "You can access 2 applications")
	want := []string{signOutPath, mesh.url("us", "billing", "/")} // the TCP route db is listed with a command instead of a link
	if got := links(t, page); !slices.Equal(got, want) {
		t.Errorf("portal links = %q, want %q (only sign-out and billing)", got, want)
	}

	if again := u.get(mesh.url("us", "wiki", "/.iapmesh/routes")); again.Request.URL.String() != mesh.url("us",
		"auth", "/.iapmesh/routes") {
		t.Errorf("the portal path on another host led to %s, want the sign-in host's portal", again.Request.URL)
	}

	g := mesh.expectSignedIn(u.get(want[1]))
	if g.Email != ana {
		t.Errorf("identity at billing = %+v, want ana", g)
	}
}

func TestPortalSearchShowsContactOnlyForExactName(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	mesh.apply(strings.NewReplacer(
		"name: wiki\n", "name: wiki\ntitle: The Wiki\nfor: people in Finance\ncontact: 'Finance Systems: fin@example.com.'\n",
		"name: billing\n", "name: billing\ntitle: Billing\ndescription: Invoices and reminders\n",
		"name: public\n", "name: public\nallow: [{anyone: true}]\n",
		"identity_providers: [other, dev]", "identity_providers: [dev]",
		"name: mesh\n", "name: mesh\ncontact: IT Help\n",
	).Replace(mesh.yaml()) + `---
kind: Route
name: partners
hosts: [partners.localhost]
upstreams: [{url: http://10.0.0.6:8080}]
identity_providers: [other]
allow: [{authenticated: true}]
`)

	u := mesh.user()
	mesh.expectSignedIn(u.signIn(mesh.url("us", "billing", "/"), ana))
	billing, wiki := mesh.url("us", "billing", "/"), "You do not have access to The Wiki"

	for name, test := range map[string]struct {
		asked  string
		texts  []string
		hidden string
		link   string
	}{
		"a part of a name":        {"REMIND", []string{"1 of your applications matches", "Invoices"}, "db.localhost", billing},
		"a part of another name":  {"wik", []string{"None of your applications match “wik”"}, "Finance", ""},
		"another name":            {"the wiki", []string{wiki, "The Wiki is for people in Finance."}, "dev/finance", ""},
		"the name of a route":     {"wiki", []string{wiki, "ask Finance Systems: "}, "dev/finance", "mailto:fin@example.com?subject=Access%20to%20The%20Wiki"},
		"an address":              {"https://WIKI.localhost:8443/page#part", []string{wiki, ana}, "dev/finance", ""},
		"the address of a path":   {"billing.localhost/public/x", []string{"1 of your applications"}, "db.localhost", mesh.url("us", "billing", "/public/x")},
		"an address of a pattern": {"a.docs.localhost", []string{wiki}, "dev/finance", ""},
		"with another provider": {"partners", []string{"accepts only other"}, "IT Help",
			mesh.url("us", "partners", "/.iapmesh/sign_in?rd=%2F")},
		"nothing of the kind": {"<b>", []string{"match “&lt;b&gt;”"}, "“<b>”", ""},
	} {
		page := u.get(mesh.url("us", "auth", "/.iapmesh/routes?q="+url.QueryEscape(test.asked)))
		for _, text := range test.texts {
			mesh.expectPage(page, http.StatusOK, text)
		}
		if strings.Contains(body(t, page), test.hidden) {
			t.Errorf("%s: the search page contains %q, want it hidden", name, test.hidden)
		}
		if got := links(t, page); test.link != "" && !slices.Contains(got, test.link) {
			t.Errorf("%s: links on the search page = %q, want them to include %q", name, got, test.link)
		}
	}
}

func TestUnknownPathsAndBadRequestsGetErrorStatus(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	u := mesh.user()
	for _, test := range []struct {
		host, path string
		status     int
	}{
		{"billing", "/.iapmesh/nothing", http.StatusNotFound},
		{"billing", callbackPath, http.StatusNotFound}, // only the sign-in host serves the redirect URI
		{"billing", "/.iapmesh/sign_out/complete", http.StatusNotFound},
		{"auth", "/favicon.ico", http.StatusNotFound},
		{"auth", handoffPath, http.StatusBadRequest},
		{"auth", callbackPath, http.StatusBadRequest},
		{"auth", "/.iapmesh/sign_in?request=AAAA", http.StatusBadRequest},
	} {
		if page := u.get(mesh.url("eu", test.host, test.path)); page.StatusCode != test.status {
			t.Errorf("GET of host %s, path %s: status = %d, want %d", test.host, test.path, page.StatusCode, test.status)
		}
	}

	r, err := http.NewRequestWithContext(t.Context(), http.MethodPost, mesh.url("eu", "auth", callbackPath), nil)
	if err != nil {
		t.Fatal(err)
	}
	page, err := u.Client.Do(r)
	if err != nil {
		t.Fatal(err)
	}
	_ = page.Body.Close()
	if page.StatusCode != http.StatusMethodNotAllowed {
		t.Errorf("POST to the callback: status = %d, want 405", page.StatusCode)
	}
}

// restrictToBilling limits the region's proxy to the billing route with a route selector.
func (mesh *testMesh) restrictToBilling(region string) {
	mesh.commit(func(c *keyring.Contents) {
		n := *c.Nodes[region]
		n.RouteSelector = "billing"
		c.Nodes[region] = &n
	})
}

func TestRouteRestrictedProxyCannotEscalateThroughUnrestrictedProxy(t *testing.T) {
	t.Parallel()
	forged := func(mesh *testMesh) (string, *session.Session) {
		token, s, err := mesh.regions["us"].minter.Mint(mesh.views.Load(),
			session.Grant{Identity: identity.Identity{Subject: "dev/somebody", Groups: []string{"dev/finance"}}})
		if err != nil {
			t.Fatal(err)
		}
		return token, s
	}
	t.Run("its session at the sign-in host", func(t *testing.T) {
		t.Parallel()
		mesh := newTestMesh(t)
		mesh.restrictToBilling("us")
		token, s := forged(mesh)
		u := mesh.user()

		for _, host := range []string{"wiki", "billing"} {
			u.setCookie(mesh.url("eu", "auth", "/"), session.CookieName, token)
			page := u.get(mesh.url("eu", host, "/"))
			if strings.Contains(body(t, page), s.ID) || page.StatusCode != http.StatusOK {
				t.Errorf("visit to %s with the restricted proxy's session returned status %d, want 200 with a sign-in page that does not use the session",
					host, page.StatusCode)
			}
			if got := page.Request.URL.Host; got != "auth.localhost:"+mesh.port("eu") &&
				"https://"+got != mesh.idps["dev"].server.URL {
				t.Errorf("the visit ended at %s, want a sign-in page", page.Request.URL)
			}
		}
	})
	t.Run("its ticket", func(t *testing.T) {
		t.Parallel()
		mesh := newTestMesh(t)
		mesh.restrictToBilling("us")
		u := mesh.user()
		out, back := switchRegion(mesh, "eu", "us", "/.iapmesh/sign_in"), switchRegion(mesh, "us", "eu", handoffPath)
		u.onRedirect = func(to *url.URL) error { return errors.Join(out(to), back(to)) }

		page := u.signIn(mesh.url("eu", "billing", "/"), ana)
		mesh.expectPage(page, http.StatusBadRequest, "cannot be completed")
		if u.hasSessionCookie("billing") {
			t.Error("the unrestricted proxy issued a session for a ticket from the billing-only proxy, want none")
		}
	})
	t.Run("among nodes of the same routes", func(t *testing.T) {
		t.Parallel()
		mesh := newTestMesh(t)
		mesh.restrictToBilling("us")
		mesh.restrictToBilling("eu")
		u := mesh.user()
		u.onRedirect = switchRegion(mesh, "eu", "us", handoffPath)
		mesh.expectSignedIn(u.signIn(mesh.url("eu", "billing", "/"), ana))
	})
}

func TestNewRejectsEmptyConfig(t *testing.T) {
	t.Parallel()
	if _, err := login.New(login.Config{}); !fault.Is(err, fault.Internal) {
		t.Errorf("New with an empty Config: got error %v, want Internal", err)
	}
}

func TestMetricsCountSignInOutcomes(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	u := mesh.user()
	mesh.expectSignedIn(u.signIn(mesh.url("eu", "billing", "/"), ana))
	mesh.expectSignedIn(u.get(mesh.url("eu", "wiki", "/")))

	mesh.idps["dev"].down.Store(true)
	// Changing the provider's settings forces a new discovery request, which fails.
	mesh.apply(strings.Replace(mesh.yaml(), "scopes: [openid, email, profile, groups]", "scopes: [openid]", 1))
	mesh.user().get(mesh.url("eu", "billing", "/"))

	families, err := mesh.regions["eu"].registry.Gather()
	if err != nil {
		t.Fatal(err)
	}

	got := map[string]float64{}
	for _, f := range families {
		for _, m := range f.GetMetric() {
			name := f.GetName()
			for _, l := range m.GetLabel() {
				name += " " + l.GetValue()
			}
			got[name] = m.GetCounter().GetValue() + float64(m.GetHistogram().GetSampleCount())
		}
	}

	if diff := cmp.Diff(map[string]float64{
		"iapmesh_sign_ins_total dev ok": 1, "iapmesh_sign_ins_total dev reused": 1,
		"iapmesh_sign_ins_total dev provider_unavailable": 1,
		"iapmesh_handoffs_total ok":                       2, "iapmesh_sign_in_seconds dev": 1,
	}, got); diff != "" {
		t.Errorf("metrics (-want +got):\n%s", diff)
	}
}

func TestPortalEvaluatesPolicyInApplicationRegion(t *testing.T) {
	t.Parallel()
	for region, listed := range map[string]bool{"eu": false, "us": true} { // the key is the application's region
		mesh := newTestMesh(t)
		mesh.apply(strings.Replace(mesh.yaml(), "10.0.0.5:8080}", "10.0.0.5:8080, region: "+region+"}", 1) + `---
kind: Policy
name: not-eu
cedar: |
  @id("not-eu") forbid (principal, action, resource) when { context.session.region == Region::"eu" };
`)

		u, billing := mesh.user(), mesh.url("us", "billing", "/")
		mesh.expectSignedIn(u.signIn(billing, ana))
		if got := links(t, u.get(mesh.url("us", "auth", "/"))); slices.Contains(got, billing) != listed {
			t.Errorf("with billing in region %s: portal links = %q, want billing listed = %v", region, got, listed)
		}
	}
}

func TestPortalListsMCPServerIfSomeToolsAreAllowed(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	server := func(name, rules string) string {
		return "---\nkind: Route\nname: " + name + "\nhosts: [" + name + ".localhost]\nmcp: {}\n" +
			"upstreams: [{url: http://10.0.0.6:8080}]\nidentity_providers: [dev]\n" + rules + "\n"
	}
	mesh.apply(mesh.yaml() + server("payroll", "allow: [{groups: [dev/finance], tools: [search]}]") +
		server("tickets", "allow: [{authenticated: true, methods: write, tools: [get_*]}]\ndeny: [{tools: [get_key]}]"))

	u, tickets := mesh.user(), mesh.url("us", "tickets", "/")
	mesh.expectSignedIn(u.signIn(mesh.url("us", "billing", "/"), ana))

	page := u.get(mesh.url("us", "auth", "/"))
	if text := body(t, page); !strings.Contains(text, "MCP servers") || !strings.Contains(text, tickets) ||
		strings.Contains(text, "payroll") || slices.Contains(links(t, page), tickets) {
		t.Errorf("want the portal to list the MCP server tickets by URL, without a link, and to omit payroll; page: %s",
			text)
	}
}

// The portal lists the route because the user has access. The route's own error page explains that the
// node's view is stale.
func TestPortalListsRouteDespiteStaleView(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t) // its nodes do not know the age of their view, so it counts as stale
	mesh.apply(mesh.yaml() + "---\nkind: Route\nname: payroll\nhosts: [payroll.localhost]\nidentity_providers: [dev]\n" +
		"upstreams: [{url: http://10.0.0.6:8080}]\nallow: [{authenticated: true}]\nmax_staleness: 1m\non_stale: deny\n")

	u := mesh.user()
	mesh.expectSignedIn(u.signIn(mesh.url("us", "billing", "/"), ana))
	if text := body(t, u.get(mesh.url("us", "auth", "/"))); !strings.Contains(text, "payroll") {
		t.Errorf("the portal does not list payroll, want it listed; page: %s", text)
	}
}
