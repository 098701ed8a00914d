package login_test

import (
	"encoding/json"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/dev/idp"
)

const (
	contractors = "3f2504e0-4f89-11d3-9a0c-0305e82c3301"
	staff       = "9c0d3b54-0000-4000-8000-000000000001"
)

// groupRules rewrites the configuration text so that billing admits every user outside the group deny, and
// wiki admits the group allow.
func (mesh *testMesh) groupRules(text, deny, allow string) string {
	text = strings.Replace(text, "allow: [{groups: [dev/engineering]}]",
		"allow: [{authenticated: true}]\ndeny: [{groups: [dev/"+deny+"]}]", 1)
	return strings.Replace(text, "allow: [{groups: [dev/finance]}]", "allow: [{groups: [dev/"+allow+"]}]", 1)
}

// withGraph sets host as the provider's Microsoft Graph endpoint in the configuration text.
func withGraph(text, host string) string {
	return strings.Replace(text, "client_id: iapmesh\n", "client_id: iapmesh\n  microsoft_graph: "+host+"\n", 1)
}

func objectIDs(n int) []string {
	var out []string
	for i := range n {
		out = append(out, fmt.Sprintf("00000000-0000-4000-8000-%012x", i))
	}
	return out
}

// The user has so many groups that Entra ID omits all of them from the ID token (group overage).
func TestGroupOverageIsResolvedThroughMicrosoftGraph(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	mesh.startProvider("dev", idp.User{Username: ana, Groups: append(objectIDs(5000), staff)},
		idp.User{Username: mallory, Groups: append(objectIDs(300), contractors)})
	text := strings.Replace(withGraph(mesh.yaml(), mesh.idps["dev"].server.URL),
		"scopes: [openid, email, profile, groups]", "scopes: [openid, email, User.Read]", 1)
	mesh.apply(mesh.groupRules(text, contractors, staff))

	u := mesh.user()
	for _, at := range []string{mesh.url("eu", "billing", "/"), mesh.url("eu", "wiki", "/"),
		mesh.url("us", "wiki", "/")} {
		got := mesh.expectSignedIn(u.signIn(at, ana))
		if !got.Allowed || got.GroupsUnknown || !slices.Equal(got.Groups, []string{"dev/" + staff}) {
			t.Errorf("identity at %s = %+v, want access allowed and staff as the only group", at, got)
		}
	}
	if got := mesh.expectSignedIn(mesh.user().signIn(mesh.url("eu", "billing", "/"), mallory)); got.Allowed {
		t.Errorf("a contractor was allowed, want denied: %+v", got)
	}

	// The policy now refers to a group that the session has no information about, so the user is sent to the
	// provider again.
	mesh.apply(mesh.groupRules(text, objectIDs(1)[0], staff))
	u.hops = nil
	if got := mesh.expectSignedIn(u.get(mesh.url("eu", "billing", "/"))); got.Allowed || len(got.Groups) != 2 {
		t.Errorf("identity after the policy change = %+v, want access denied and 2 groups", got)
	}
	if !slices.ContainsFunc(u.hops, func(hop string) bool { return strings.HasSuffix(hop, "/authorize") }) {
		t.Errorf("redirects = %q, want a visit to the provider's /authorize", u.hops)
	}
	// Microsoft Graph returns only object IDs, so membership in a group that the policy refers to by name is
	// unknown.
	mesh.apply(mesh.groupRules(text, "contractors", staff))
	if got := mesh.expectSignedIn(u.get(mesh.url("eu", "billing", "/"))); got.Allowed {
		t.Errorf("identity with a deny rule that uses a group's name = %+v, want access denied", got)
	}
}

func TestGroupRulesFailClosedWhenGroupsAreUnknown(t *testing.T) {
	t.Parallel()
	stolen := make(chan string, 10)
	list := func(ids ...string) http.HandlerFunc {
		return func(rw http.ResponseWriter, _ *http.Request) {
			_ = json.NewEncoder(rw).Encode(map[string]any{"value": ids})
		}
	}
	overage := func(c map[string]any) { // the group overage claims, in Entra ID's format
		c["_claim_names"] = map[string]string{"groups": "src1"}
		c["_claim_sources"] = map[string]any{"src1": map[string]string{"endpoint": "https://graph.windows.net/t/users/1/getMemberObjects"}}
	}

	for name, test := range map[string]struct {
		claims        func(map[string]any)
		graph         http.HandlerFunc // if nil, Microsoft Graph is not configured
		billing, wiki bool
		groupsKnown   bool
	}{
		"a list that names the user":  {overage, list(staff), true, true, true},
		"a list that denies the user": {overage, list(contractors, staff), false, true, true},
		"an empty list":               {overage, list([]string{}...), true, false, true},
		"no claim, and a list":        {func(map[string]any) {}, list(staff), true, true, true},
		"no Graph in the settings":    {claims: overage},
		"no claim at all":             {claims: func(map[string]any) {}},
		"a claim that says nothing":   {claims: func(c map[string]any) { c["groups"] = []bool{true} }},
		"in no group": {func(c map[string]any) { c["groups"] = []string{} }, nil, true, false,
			true},
		"Graph refuses": {claims: overage, graph: func(rw http.ResponseWriter, _ *http.Request) {
			http.Error(rw, `{"error":{"code":"Authorization_RequestDenied"}}`, http.StatusForbidden)
		}},
		"Graph breaks off": {claims: overage,
			graph: func(http.ResponseWriter, *http.Request) { panic(http.ErrAbortHandler) }},
		"Graph talks nonsense": {claims: overage,
			graph: func(rw http.ResponseWriter, _ *http.Request) { _, _ = rw.Write([]byte(`{"value":[1]}`)) }},
		"Graph talks for ever":  {claims: overage, graph: list(strings.Repeat("a", 2<<20))},
		"Graph names too many":  {claims: overage, graph: list(objectIDs(20_001)...)},
		"Graph names no string": {claims: overage, graph: list("a\nb")},
		"Graph sends elsewhere": {claims: overage, graph: func(rw http.ResponseWriter, r *http.Request) {
			http.Redirect(rw, r, "/v1.0/stolen", http.StatusTemporaryRedirect)
		}},
		"the next page is elsewhere": {claims: overage, graph: func(rw http.ResponseWriter, r *http.Request) {
			_ = json.NewEncoder(rw).Encode(map[string]any{"value": []string{staff},
				"@odata.nextLink": "https://" + r.Host + ".evil.example/v1.0/stolen"})
		}},
		"a second page": {overage, func(rw http.ResponseWriter, r *http.Request) {
			answer := map[string]any{"value": []string{staff},
				"@odata.nextLink": "https://" + r.Host + "/v1.0/me/getMemberObjects?$skiptoken=x"}
			if r.URL.RawQuery != "" {
				answer = map[string]any{"value": []string{contractors}}
			}
			_ = json.NewEncoder(rw).Encode(answer)
		}, false, true, true},
		"pages without end": {claims: overage, graph: func(rw http.ResponseWriter, r *http.Request) {
			_ = json.NewEncoder(rw).Encode(map[string]any{"value": []string{staff},
				"@odata.nextLink": "https://" + r.Host + "/v1.0/me"})
		}},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			mesh := newTestMesh(t)
			e := mesh.startScriptedProvider()
			e.claims = test.claims
			text := strings.Replace(mesh.yaml(), mesh.idps["dev"].server.URL, e.server.URL, 1)
			if test.graph != nil {
				text = withGraph(text, e.server.URL)
				e.graph = func(rw http.ResponseWriter, r *http.Request) {
					if r.URL.Path == "/v1.0/stolen" {
						stolen <- r.Header.Get("Authorization")
					}
					if got := r.Header.Get("Authorization"); got != "Bearer a" {
						t.Errorf("Authorization header sent to Graph = %q, want \"Bearer a\"", got)
					}
					test.graph(rw, r)
				}
			}
			mesh.apply(mesh.groupRules(text, contractors, staff))

			u := mesh.user()
			defer func() {
				if t.Failed() {
					t.Log(mesh.regions["eu"].log.String())
				}
			}()

			for _, region := range []string{"eu", "us"} {
				billing, wiki := mesh.expectSignedIn(u.get(mesh.url(region, "billing", "/"))),
					mesh.expectSignedIn(u.get(mesh.url(region, "wiki", "/?")))
				if billing.Allowed != test.billing || wiki.Allowed != test.wiki ||
					billing.GroupsUnknown == test.groupsKnown || wiki.GroupsUnknown == test.groupsKnown {
					t.Errorf("region %s: identity at billing = %+v and at wiki = %+v, want allowed = %v and %v, with groups known = %v",
						region, billing, wiki, test.billing, test.wiki, test.groupsKnown)
				}
			}
			if len(stolen) > 0 {
				t.Errorf("the access token was sent to a redirect or next-page target, want it kept private: %s", <-stolen)
			}
		})
	}
}

// Some providers put all of a user's groups into the ID token, which can be more than a session can hold.
func TestSessionWithManyGroupsKeepsThoseUsedByPolicies(t *testing.T) {
	t.Parallel()
	for name, test := range map[string]struct {
		groups, named int // the number of the user's groups, and how many of them a policy refers to
		known         bool
	}{
		"all fit":        {groups: 100, known: true},
		"some are kept":  {groups: 1500, named: 3, known: true},
		"too many count": {groups: 1500, named: 1000},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			mesh := newTestMesh(t)
			e := mesh.startScriptedProvider()
			all := objectIDs(test.groups)
			e.claims = func(c map[string]any) { c["groups"] = all }
			named := append(slices.Clone(all[:test.named]), "others")
			text := strings.Replace(mesh.yaml(), mesh.idps["dev"].server.URL, e.server.URL, 1)
			mesh.apply(strings.Replace(text, "dev/engineering", "dev/"+strings.Join(named, ", dev/"), 1))

			got := mesh.expectSignedIn(mesh.user().get(mesh.url("eu", "billing", "/")))
			want := test.groups
			if test.named > 0 {
				want = test.named
			}
			if got.GroupsUnknown == test.known || test.known && len(got.Groups) != want ||
				got.Allowed != (test.known && test.named > 0) {
				t.Errorf("groups known = %t, %d groups, allowed = %t; want known = %v and, if known, %v groups, with access only if a policy names one",
					!got.GroupsUnknown, len(got.Groups), got.Allowed, test.known, want)
			}
		})
	}
}

func TestDelimitedGroupClaimCannotBypassDenyRule(t *testing.T) {
	t.Parallel()
	for name, test := range map[string]struct {
		claim           any
		separator, deny string
		billing, wiki   bool // expected access: billing denies the group in deny, and wiki allows only eng
	}{
		"one value of a list":      {claim: []string{"eng,temps"}, deny: "temps"},
		"with other parts":         {claim: []string{"eng,ops"}, deny: "temps", billing: true},
		"among too many groups":    {claim: append(objectIDs(1500), "eng;temps"), deny: "temps"},
		"with a separator":         {claim: []string{"eng; temps", "x"}, separator: ";", deny: "temps", wiki: true},
		"a text with a separator":  {claim: "eng temps", separator: " ", deny: "temps", wiki: true},
		"a text with another one":  {claim: "eng,temps", separator: ";", deny: "temps"},
		"a text with commas":       {claim: "eng, temps", deny: "temps", wiki: true},
		"a text with semicolons":   {claim: "eng;temps", deny: "temps"},
		"a name with a comma":      {claim: "Sales, EMEA", deny: "Sales, EMEA"},
		"such a name among others": {claim: "eng,Sales, EMEA", deny: "Sales, EMEA", wiki: true},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			mesh := newTestMesh(t)
			e := mesh.startScriptedProvider()
			e.claims = func(c map[string]any) { c["groups"] = test.claim }
			text := strings.Replace(mesh.yaml(), mesh.idps["dev"].server.URL, e.server.URL, 1)
			text = strings.Replace(text, "client_id: iapmesh\n", "client_id: iapmesh\n  groups_separator: '"+test.separator+"'\n", 1)
			mesh.apply(strings.Replace(mesh.groupRules(text, "DENY", "eng"), "dev/DENY", "'dev/"+test.deny+"'", 1))

			u := mesh.user()
			billing, wiki := mesh.expectSignedIn(u.get(mesh.url("eu", "billing", "/"))), mesh.expectSignedIn(u.get(mesh.url("eu", "wiki", "/")))
			if billing.Allowed != test.billing || wiki.Allowed != test.wiki || billing.GroupsUnknown {
				t.Errorf("identity at billing = %+v and at wiki = %+v, want allowed = %v and %v, with the groups known",
					billing, wiki, test.billing, test.wiki)
			}
		})
	}
}
