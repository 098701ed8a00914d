package login_test

import (
	"cmp"
	"encoding/json"
	"fmt"
	"net/http"
	"net/http/httptest"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"testing"

	gocmp "github.com/google/go-cmp/cmp"
)

// gitHub is a fake GitHub Enterprise Server, written from GitHub's documentation:
//
//	https://docs.github.com/apps/oauth-apps/building-oauth-apps/authorizing-oauth-apps
//	https://docs.github.com/rest/users/users#get-the-authenticated-user and the pages on emails, orgs and teams
//	https://docs.github.com/rest/using-the-rest-api/using-pagination-in-the-rest-api
type gitHub struct {
	server *httptest.Server
	orgs   []string
	user   string         // JSON response of /user; if empty, the user is octocat
	emails string         // JSON response of /user/emails; if empty, octocat's addresses
	fail   map[string]int // error status to return, by API path
	hidden string         // the API path whose list omits an organization that requires SAML single sign-on
	// parents maps a team to its parent. The user is a direct member of the team platform only.
	parents map[string]string
	scope   string // the scope that the client requested
}

func (g *gitHub) handler() http.Handler {
	mux := http.NewServeMux()
	mux.HandleFunc("GET /login/oauth/authorize", func(rw http.ResponseWriter, r *http.Request) {
		q := r.URL.Query()
		g.scope = q.Get("scope")
		http.Redirect(rw, r, q.Get("redirect_uri")+"?"+url.Values{"state": {q.Get("state")},
			"code": {"good"}}.Encode(), http.StatusFound)
	})
	mux.HandleFunc("POST /login/oauth/access_token", func(rw http.ResponseWriter, r *http.Request) {
		answer := url.Values{"access_token": {"gho_1"}, "scope": {"read:org,read:user,user:email"},
			"token_type": {"bearer"}}
		switch { // GitHub reports these errors with status 200
		case r.PostFormValue("client_id") != "iapmesh", r.PostFormValue("client_secret") != clientSecret:
			answer = url.Values{"error": {"incorrect_client_credentials"}}
		case r.PostFormValue("code") != "good":
			answer = url.Values{"error": {"bad_verification_code"}}
		}
		rw.Header().Set("Content-Type", "application/x-www-form-urlencoded; charset=utf-8")
		_, _ = rw.Write([]byte(answer.Encode()))
	})

	api := func(path string, answer func(page int, rw http.ResponseWriter) any) {
		mux.HandleFunc("GET /api/v3"+path, func(rw http.ResponseWriter, r *http.Request) {
			rw.Header().Set("Content-Type", "application/json; charset=utf-8")
			switch {
			case r.Header.Get("Authorization") != "Bearer gho_1":
				rw.WriteHeader(http.StatusUnauthorized)
			case r.UserAgent() == "":
				rw.WriteHeader(http.StatusForbidden)
			case g.fail[path] != 0:
				rw.WriteHeader(g.fail[path])
			default:
				if g.hidden == path {
					rw.Header().Set("X-GitHub-SSO", "partial-results; organizations=21955855")
				}
				page, _ := strconv.Atoi(r.URL.Query().Get("page"))
				_ = json.NewEncoder(rw).Encode(answer(max(page, 1), rw))
			}
		})
	}

	text := func(s, otherwise string) func(int, http.ResponseWriter) any {
		return func(int, http.ResponseWriter) any {
			if s == "" {
				s = otherwise
			}
			return json.RawMessage(s)
		}
	}

	api("/user", text(g.user, `{"login":"octocat","id":583231,"name":"The Octocat","email":null}`))
	api("/user/emails", text(g.emails, `[{"email":"private@users.noreply.github.com","verified":true,"primary":false},
		{"email":"octocat@example.com","verified":true,"primary":true,"visibility":"public"}]`))
	api("/user/orgs", func(page int, rw http.ResponseWriter) any { // one organization per page
		if page < len(g.orgs) {
			rw.Header().Set("Link", fmt.Sprintf(`<%s/api/v3/user/orgs?per_page=100&page=%d>; rel="next", <%s/x>; rel="last"`,
				g.server.URL, page+1, g.server.URL))
		}
		out := []map[string]any{}
		if page <= len(g.orgs) {
			out = append(out, map[string]any{"login": g.orgs[page-1], "id": page})
		}
		return out
	})
	team := func(slug string) string {
		parent := "null"
		if above, nested := g.parents[slug]; nested {
			parent = fmt.Sprintf(`{"slug":%q}`, above)
		}
		return fmt.Sprintf(`{"slug":%q,"organization":{"login":"acme","id":1},"parent":%s}`, slug, parent)
	}
	api("/user/teams", text("", "["+team("platform")+"]"))
	for _, slug := range g.parents {
		if slug != "" {
			api("/orgs/acme/teams/"+slug, text("", team(slug)))
		}
	}
	return mux
}

func TestGitHubSignInMapsOrganizationsAndTeamsToGroups(t *testing.T) {
	t.Parallel()
	nested := map[string]string{"platform": "eng", "eng": "agency", "agency": "contractors"}
	ancestors := []string{"dev/acme/agency", "dev/acme/contractors", "dev/acme/eng", "dev/acme/platform"}

	for name, test := range map[string]struct {
		gitHub  gitHub
		client  string // the client ID; defaults to iapmesh
		rules   string // the route's rules; by default, they allow the team acme/platform
		want    identityEcho
		refused int
	}{
		"organizations on three pages": {gitHub: gitHub{orgs: []string{"acme", "octo", "zoo"}},
			want: identityEcho{Email: "octocat@example.com", Groups: []string{"dev/acme", "dev/acme/platform", "dev/octo",
				"dev/zoo"}, Allowed: true}},
		"no organization": {want: identityEcho{Email: "octocat@example.com", Groups: []string{"dev/acme/platform"},
			Allowed: true}},
		"an address that is not verified": {gitHub: gitHub{
			emails: `[{"email":"ceo@example.com","verified":false,"primary":true}]`},
			want: identityEcho{Groups: []string{"dev/acme/platform"}, Allowed: true}},
		"no permission for addresses": {gitHub: gitHub{fail: map[string]int{"/user/emails": 404}},
			want: identityEcho{Groups: []string{"dev/acme/platform"}, Allowed: true}},
		"no permission for teams": {gitHub: gitHub{fail: map[string]int{"/user/teams": 403}},
			want: identityEcho{Email: "octocat@example.com", GroupsUnknown: true}},
		"hidden teams": {gitHub: gitHub{hidden: "/user/teams"},
			want: identityEcho{Email: "octocat@example.com", GroupsUnknown: true}},
		"hidden organizations": {gitHub: gitHub{hidden: "/user/orgs"},
			want: identityEcho{Email: "octocat@example.com", GroupsUnknown: true}},
		"an organization without a name": {gitHub: gitHub{orgs: []string{""}},
			want: identityEcho{Email: "octocat@example.com", GroupsUnknown: true}},
		"an allow in other letter case": {gitHub: gitHub{orgs: []string{"Acme-Corp"}}, rules: "allow: [{groups: [dev/acme-corp]}]",
			want: identityEcho{Email: "octocat@example.com", Groups: []string{"dev/Acme-Corp", "dev/acme/platform"}, Allowed: true}},
		"a deny in other letter case": {gitHub: gitHub{orgs: []string{"Acme-Corp"}},
			rules: "allow: [{authenticated: true}]\ndeny: [{groups: [dev/ACME-corp]}]",
			want:  identityEcho{Email: "octocat@example.com", Groups: []string{"dev/Acme-Corp", "dev/acme/platform"}}},
		"an allow of an ancestor": {gitHub: gitHub{parents: nested},
			rules: "allow: [{groups: [dev/acme/contractors]}]",
			want:  identityEcho{Email: "octocat@example.com", Groups: ancestors, Allowed: true}},
		"a deny of an ancestor": {gitHub: gitHub{parents: nested},
			rules: "allow: [{groups: [dev/acme/platform]}]\ndeny: [{groups: [dev/acme/contractors]}]",
			want:  identityEcho{Email: "octocat@example.com", Groups: ancestors}},
		"an ancestor that cannot be read": {
			gitHub: gitHub{parents: nested, fail: map[string]int{"/orgs/acme/teams/agency": 404}},
			want:   identityEcho{Email: "octocat@example.com", GroupsUnknown: true}},
		"a parent without a name": {gitHub: gitHub{parents: map[string]string{"platform": ""}},
			want: identityEcho{Email: "octocat@example.com", GroupsUnknown: true}},
		"teams in a cycle": {gitHub: gitHub{parents: map[string]string{"platform": "eng", "eng": "platform"}},
			want: identityEcho{Email: "octocat@example.com", Groups: ancestors[2:], Allowed: true}},
		"more organizations than it lists": {gitHub: gitHub{orgs: slices.Repeat([]string{"acme"}, 30)},
			want: identityEcho{Email: "octocat@example.com", GroupsUnknown: true}},
		"no answer":                          {gitHub: gitHub{fail: map[string]int{"/user": 502}}, refused: http.StatusServiceUnavailable},
		"nobody":                             {gitHub: gitHub{user: `{"login":"octocat"}`}, refused: http.StatusForbidden},
		"a client that GitHub does not know": {client: "other", refused: http.StatusForbidden},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			mesh := newTestMesh(t)
			g := &test.gitHub
			g.server = mesh.serve(g.handler())
			text := strings.Replace(mesh.yaml(), "name: dev\n", "name: dev\npreset: github\n", 1)
			text = strings.Replace(text, mesh.idps["dev"].server.URL, g.server.URL, 1)
			text = strings.Replace(text, "  scopes: [openid, email, profile, groups]\n", "", 1)
			text = strings.Replace(text, "client_id: iapmesh", "client_id: "+cmp.Or(test.client, "iapmesh"), 1)
			mesh.apply(strings.Replace(text, "allow: [{groups: [dev/engineering]}]",
				cmp.Or(test.rules, "allow: [{groups: [dev/acme/platform]}]"), 1))

			page := mesh.user().get(mesh.url("eu", "billing", "/"))
			if test.refused != 0 {
				mesh.expectPage(page, test.refused, "You were not signed in")
				return
			}

			got := mesh.expectSignedIn(page)
			got.Session, got.Node, got.URI = "", "", ""
			test.want.Subject = "dev/583231"
			if diff := gocmp.Diff(test.want, got); diff != "" {
				t.Errorf("identity (-want +got):\n%s", diff)
			}
			if g.scope != "read:user user:email read:org" {
				t.Errorf("requested scope = %q, want \"read:user user:email read:org\"", g.scope)
			}
		})
	}
}
