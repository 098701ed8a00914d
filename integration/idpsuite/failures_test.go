package idpsuite_test

import (
	"cmp"
	"fmt"
	"maps"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/testkit/nodetest"
	"github.com/iapmesh/iapmesh/testkit/tier"
)

// leanProfiles returns the providers that the mesh calls, with ID tokens that have neither email nor
// groups. This forces the mesh to make every call that it supports. SAML providers are omitted, because the
// mesh only fetches their metadata.
func leanProfiles() (all []profile) {
	for _, p := range profiles() {
		if p.saml != nil {
			continue
		}
		p.idToken, p.idle = func(g *grant, _ bool) claims { return claims{"name": g.name} }, 0
		if p.name == "entra" {
			p.oidc, p.staff = "microsoft_graph: BASE", staffObjectID
		}
		all = append(all, p)
	}
	return all
}

// addForbidRoutes gives each provider routes that are open to all users, except that a Cedar policy
// excludes the domain example.com or the group staff. It returns the routes' names.
func (c *company) addForbidRoutes() (routes []string) {
	routes = []string{"no-domain", "unless-address", "no-staff"}
	var documents []string
	for _, s := range c.servers {
		const domain = `principal has domain && principal.domain == "example.com"`
		staff := domain
		if s.staff != "" {
			staff = fmt.Sprintf(`principal in Group::"%s/%s"`, s.name, s.staff)
		}
		for i, cedar := range []string{
			`permit (principal is User, action, resource == THIS); @id("ID-2") forbid (principal is User, action, ` +
				`resource == THIS) when { ` + domain + ` };`,
			`permit (principal is User, action, resource == THIS) ` +
				`unless { principal has email && principal.email like "*@example.com" };`,
			`permit (principal is User, action, resource == THIS); @id("ID-2") forbid (principal is User, action, ` +
				`resource == THIS) when { ` + staff + ` };`,
		} {
			name := s.name + "-" + routes[i]
			documents = append(documents, fmt.Sprintf("kind: Route\nname: %s\nhosts: [%s]\npath: /%[3]s/%[4]s\n"+
				"tags: {accept: open_provider}\nidentity_providers: [%[3]s]\nanswer: {status: 200}\n---\n"+
				"kind: Policy\nname: %[1]s\ncedar: '%[5]s'",
				name, nodetest.EchoHost, s.name, routes[i],
				strings.NewReplacer("THIS", `Route::"`+name+`"`, "ID-2", name+"-2").Replace(`@id("`+name+`") `+cedar)))
		}
	}

	c.mesh.Apply(strings.Join(documents, "\n---\n"))
	return routes
}

// failures returns provider responses that carry no information about a user. Status 0 aborts the
// connection.
func failures() []errorResponse {
	return []errorResponse{{503, "{}"}, {404, "{}"}, {200, "null"}, {429, "{}"}, {401, "{}"},
		{403, `{"message":"Resource not accessible by integration"}`}, {200, "<html>"}, {200, "{}"}, {}}
}

// injectedFailure makes one provider endpoint fail for one user.
type injectedFailure struct {
	path      string
	answer    errorResponse
	triggered bool
}

// inject makes the server fail the calls in troubles, which is keyed by user name. It returns a set that
// collects the paths of all calls that the mesh makes for a user. The server's lock guards both maps.
func (s *server) inject(troubles map[string]*injectedFailure) (calls map[string]bool) {
	calls = map[string]bool{}
	s.change(func() {
		s.intercept = func(w http.ResponseWriter, r *http.Request) bool {
			g := s.grants[cmp.Or(r.PostFormValue("code"), r.PostFormValue("refresh_token"),
				strings.TrimPrefix(r.Header.Get("Authorization"), "Bearer "))]
			if g == nil {
				return false
			}

			calls[r.URL.Path] = true
			t := troubles[g.name]
			if t == nil || t.path != r.URL.Path {
				return false
			}

			t.triggered = true
			if t.answer.status == 0 {
				panic(http.ErrAbortHandler)
			}
			t.answer.write(w)
			return true
		}
	})
	return calls
}

// signInCallPaths signs in a user whom the routes must deny, and returns the paths of the provider calls
// that the sign-in made.
func (c *company) signInCallPaths(s *server, troubles map[string]*injectedFailure, routes []string) (paths []string) {
	calls := s.inject(troubles)
	u := &user{c: c, at: s, browser: c.emptyBrowser()}
	u.useNewAccount("first", false)
	if !u.opens("mail") || !u.opens("staff") || slices.ContainsFunc(routes, u.opens) {
		c.t.Fatalf("%s: wrong access without any injected failure, want the mail and staff routes allowed and the forbid routes denied",
			u)
	}

	s.change(func() { paths = slices.Sorted(maps.Keys(calls)) })
	if len(paths) < 2 {
		c.t.Fatalf("%s: provider calls during sign-in = %q, want at least 2", u, paths)
	}
	return paths
}

func TestProviderFailureDuringSignInDoesNotBypassForbidPolicy(t *testing.T) {
	t.Parallel()
	tier.LongWithoutRace(t)

	c := newCompany(t, leanProfiles())
	routes := c.addForbidRoutes()
	for _, s := range c.servers {
		troubles := map[string]*injectedFailure{}
		for i, path := range c.signInCallPaths(s, troubles, routes) {
			for j, failure := range failures() {
				u, fails := &user{c: c, at: s, browser: c.emptyBrowser()}, &injectedFailure{path: path, answer: failure}
				u.useNewAccount(fmt.Sprintf("user%d-%d", i, j), false)
				s.change(func() { troubles[u.name] = fails })
				if u.opens("any") && slices.ContainsFunc(routes, u.opens) {
					t.Errorf("%s: bypassed a forbid policy when %s returned %v, want access denied", u, path, failure)
				}
				s.change(func() {
					if !fails.triggered {
						t.Errorf("%s: %s was never called, so the injected failure was not tested", u, path)
					}
				})
			}
		}
	}
}

func TestProviderFailureDuringRenewalDoesNotBypassForbidPolicy(t *testing.T) {
	t.Parallel()
	tier.LongWithoutRace(t)

	browserChecks := func(p profile) bool { return p.name == "google" } // with Google, each recheck is a new sign-in
	c := newCompany(t, slices.DeleteFunc(leanProfiles(), browserChecks))
	routes := c.addForbidRoutes()

	planned, troubles := map[*user]*injectedFailure{}, map[*server]map[string]*injectedFailure{}
	for _, s := range c.servers {
		troubles[s] = map[string]*injectedFailure{}
		for i, path := range c.signInCallPaths(s, troubles[s], routes) {
			if strings.HasSuffix(path, "/login/oauth/access_token") { // GitHub OAuth apps have no refresh tokens
				continue
			}
			for j, failure := range failures()[:3] {
				planned[c.signIn(s, fmt.Sprintf("user%d-%d", i, j), false)] = &injectedFailure{path: path, answer: failure}
			}
		}
	}

	for u, fails := range planned {
		u.at.change(func() { troubles[u.at][u.name] = fails })
	}

	c.mesh.Drift(time.Hour + step/2)
	for u, fails := range planned {
		if slices.ContainsFunc(routes, u.fetches) {
			t.Errorf("%s: bypassed a forbid policy when %s returned %v, want access denied", u, fails.path, fails.answer)
		}
		u.at.change(func() {
			if !fails.triggered {
				t.Errorf("%s: %s was never called, so the injected failure was not tested", u, fails.path)
			}
		})
	}
}

func TestMissingEmailClaimDoesNotBypassLaterForbidPolicy(t *testing.T) {
	t.Parallel()
	c := newCompany(t, []profile{gitHub(), variant(generic(), "distributed", func(p *profile) {
		p.userInfo = func(g *grant) claims { return claims{"name": g.name, "groups": g.groups} }
		p.idToken = func(*grant, bool) claims { return claims{"_claim_names": claims{"email": "elsewhere"}} }
	})})

	c.servers[0].inject(map[string]*injectedFailure{
		"ana": {path: "/api/v3/user/emails", answer: errorResponse{404, "{}"}},
		"bob": {path: "/api/v3/user/emails", answer: errorResponse{502, "{}"}},
	})

	users := []*user{c.signIn(c.servers[0], "ana", false), c.signIn(c.servers[1], "ana", false)}
	bob := &user{c: c, at: c.servers[0], browser: c.emptyBrowser()}
	bob.useNewAccount("bob", false)
	if status, _ := bob.visit("any"); status != http.StatusServiceUnavailable {
		t.Errorf("%s: status after a transient provider error = %d, want 503", bob, status)
	}

	routes := c.addForbidRoutes()
	c.advanceTo(time.Hour+step, func() {})
	for _, u := range users {
		if slices.ContainsFunc(routes, u.fetches) || slices.ContainsFunc(routes, u.opens) {
			t.Errorf("%s: bypassed a forbid policy with a withheld email, want access denied", u)
		}
	}
}

func TestMissingEmailClaimDoesNotBypassUserBlock(t *testing.T) {
	t.Parallel()
	c := newCompany(t, []profile{gitHub()})
	s, troubles := c.servers[0], map[string]*injectedFailure{}
	s.inject(troubles)

	first := c.signIn(s, "ana", false)
	c.mesh.Block(fmt.Sprint("github/", first.number))
	c.mesh.Eventually("the block is in force", func() bool { return !first.fetches("any") })

	again := &user{c: c, at: s, browser: c.emptyBrowser()}
	again.useNewAccount("ana", false) // same name, but a different account ID
	s.change(func() {
		troubles["ana"] = &injectedFailure{path: "/api/v3/user/emails", answer: errorResponse{404, "{}"}}
	})

	if status, _ := again.visit("any"); status != http.StatusServiceUnavailable {
		t.Errorf("%s: sign-in status with a withheld email = %d, want 503", again, status)
	}
}

func TestNewForbidPolicyClosesConnectionAfterRefreshOmitsEmail(t *testing.T) {
	t.Parallel()
	c := newCompany(t, []profile{variant(generic(), "generic", func(p *profile) {
		whole := p.userInfo
		p.userInfo = func(g *grant) claims { return claims{"name": g.name, "groups": g.groups} }
		p.idToken = func(g *grant, refresh bool) claims {
			if refresh {
				return p.userInfo(g)
			}
			return whole(g)
		}
	})})

	stream := c.signIn(c.servers[0], "ana", false).connect("any")
	c.advanceTo(time.Hour+2*step, func() {})
	if !stream.open() {
		t.Fatal("the connection closed before the forbid policy was applied, want it open")
	}

	c.mesh.Apply(`{kind: Policy, name: late, cedar: '@id("late") forbid (principal is User, action, resource) ` +
		`when { principal has domain && principal.domain == "example.com" };'}`)
	if !stream.ends() {
		t.Error("the connection is still open after the forbid policy was applied, want it closed")
	}
}
