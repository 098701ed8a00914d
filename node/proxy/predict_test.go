package proxy_test

import (
	"context"
	"fmt"
	"math/rand/v2"
	"net/http"
	"net/netip"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/access"
	"github.com/iapmesh/iapmesh/node/resource/target"
	"github.com/iapmesh/iapmesh/node/signin/directory"
	"github.com/iapmesh/iapmesh/node/signin/session"
	"github.com/iapmesh/iapmesh/node/signin/signins"
	"github.com/iapmesh/iapmesh/policy"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/tier"
)

func oneOf[T any](r *rand.Rand, of ...T) T { return of[r.IntN(len(of))] }

// randomRoutes returns a random configuration with the routes r0 and r1, which share a host and an
// application.
func randomRoutes(r *rand.Rand) string {
	yaml := "---\nkind: IdentityProvider\nname: other\noidc: {issuer: https://other.example.com, client_id: x}\n"
	for i, path := range []string{"/", "/admin"} {
		yaml += fmt.Sprintf("---\nkind: Route\nname: r%d\nhosts: [app.example.com]\npath: %s\n"+
			"upstreams: [{url: http://APP, region: %s}]\nidentity_providers: [%s]\nallow: [%s]\n%s\n%s\n", i, path,
			oneOf(r, "eu-west", "us-east"), oneOf(r, "okta", "other", "okta, other"),
			oneOf(r, "{anyone: true}", "{authenticated: true}", "{groups: [okta/a, other/a]}",
				"{authenticated: true, methods: read}"),
			oneOf(r, "", "deny: [{anyone: true, paths: [/x/]}]", "deny: [{groups: [okta/b]}]"),
			oneOf(r, "", "exact_paths: true", "allow_paths: [encoded_slash, semicolon]",
				"assertion: {claim_headers: {Impersonate-User: email}}"))
	}
	if region := oneOf(r, "", "", "eu-west", "us-east"); region != "" {
		yaml += fmt.Sprintf("---\nkind: Policy\nname: p\ncedar: |\n  @id(\"p\") forbid (principal, action, resource == "+
			"Route::\"r%d\") when { context.session.region == Region::%q };\n", r.IntN(2), region)
	}
	return yaml + "---\nkind: Route\nname: far\nhosts: [far.example.com]\n" +
		"upstreams: [{url: http://APP, region: us-east}]\n"
}

type lastSignIns []*iapmeshv1.SignIn

func (l lastSignIns) Directory(context.Context) (*directory.Users, error) {
	return directory.UsersOf(l), nil
}

// The test compares real proxies with three predictors on random configurations: Predict (used by `policy
// explain` and the portal), ForTests (`test policy`) and ListAccess (`access`).
// TestPolicyCommandsPredictProxyDecisions in cmd/iapmesh checks fewer configurations through the commands themselves.
func TestPolicyPredictionsMatchRealProxyDecisions(t *testing.T) {
	t.Parallel()
	tier.LongWithoutRace(t)

	r := rand.New(rand.NewPCG(24, 11))
	mesh := newFarMesh(t, options{routes: farRoutesYAML}, "us")
	answers := map[int]int{}
	for i := range 120 {
		yaml, provider := randomRoutes(r), oneOf(r, "okta", "other")
		who := identity.Identity{Subject: fmt.Sprintf("%s/u%d", provider, i), AuthTime: mesh.now,
			Groups: []string{provider + oneOf(r, "/a", "/b")}, Email: oneOf(r, "", "u@example.com")}
		view := mesh.apply(settingsYAML + yaml)
		token, _, err := session.NewMinter(mesh.keys, nil).Mint(view, session.Grant{Identity: who})
		if err != nil {
			t.Fatal(err)
		}

		blocked := r.IntN(6) == 0
		if blocked {
			view = mesh.commit(func(c *keyring.Contents) {
				c.Revocations[keyring.RevokeSubject][who.Subject] = &keyring.Revocation{Kind: keyring.RevokeSubject,
					Value: who.Subject, Block: true, Revision: mesh.at}
			})
		}

		check := func(by, method, path string, predicted bool) {
			status := mesh.do(mesh.request(method, "app.example.com", path,
				&http.Cookie{Name: session.CookieName, Value: token})).StatusCode
			if answers[status]++; predicted != (status == http.StatusOK) {
				t.Fatalf("%s %s by %+v (blocked: %t): the proxy returned %d, but %s predicts allowed = %t; configuration:\n%s",
					method, path, who, blocked, status, by, predicted, yaml)
			}
		}

		for range 4 {
			method, path := oneOf(r, "GET", "GET", "POST", "POST", "PURGE", "TRACE"), oneOf(r, "/", "/x/y", "/X/y", "/admin", "/Admin", "/admin.json",
				"/admin/a", "/%61dmin", "/admin%2Fa", "/x%2Fy", "/a%2Fb", "/a;b", "/admin;b", "/a//b", "/a/../admin")
			q := policy.Request{Principal: who, Method: method, Host: "app.example.com", Region: "eu-west",
				SourceIP: netip.MustParseAddr("127.0.0.1"), Now: time.Now()}
			in := policy.TestRequest{User: "u", Method: method, URL: "https://r0" + path, Region: "eu-west"}
			if blocked {
				q.Principal, q.Anonymous, in.User, in.Anonymous = identity.Identity{}, true, "", true
			}
			got, err := target.Predict(view.Config, q, path, view.HasProxy)
			check("Predict", method, path, err == nil && got.Allow)
			results := view.Config.Policy.RunTests(policy.Tests{Tests: []policy.Test{{Request: in, Expect: "allow"}},
				Users: map[string]policy.TestUser{"u": {Subject: who.Subject, Email: who.Email, Groups: who.Groups}}},
				target.ForTests(view.Config))
			check("a policy test", method, path, results[0].Pass)
		}

		list, err := access.New(access.Config{Views: mesh.views, Region: "eu-west", Now: time.Now,
			Users: lastSignIns{{Identity: signins.IdentityProto(who), NodeId: "eu"}},
		}).ListAccess(t.Context(), &iapmeshv1.ListAccessRequest{User: who.Subject})
		if err != nil {
			t.Fatal(err)
		}
		for _, row := range list.Access {
			if strings.HasPrefix(row.Route, "r") {
				check("access", "GET", view.Config.Route(row.Route).Path, row.Now)
			}
		}
	}

	for _, status := range []int{200, 400, 401, 403, 405} {
		if answers[status] == 0 {
			t.Errorf("no random request got status %d, want every status covered; counts: %v", status, answers)
		}
	}
}
