package login_test

import (
	"cmp"
	"net/http"
	"strings"
	"testing"

	gocmp "github.com/google/go-cmp/cmp"

	"github.com/iapmesh/iapmesh/dev/idp"
)

// The provider's ID tokens identify the user but carry no email address or groups.
func TestClaimsMissingFromIDTokenComeFromUserInfo(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	mesh.leanTokens = true
	mesh.startProvider("dev", idp.User{Username: ana, Groups: []string{"engineering"}})
	mesh.apply(mesh.yaml())

	got := mesh.expectSignedIn(mesh.user().signIn(mesh.url("eu", "billing", "/"), ana))
	if !got.Allowed || got.Email != ana || gocmp.Diff([]string{"dev/engineering"}, got.Groups) != "" {
		t.Errorf("identity = %+v, want ana in dev/engineering, with access allowed", got)
	}
}

func TestUserInfoOnlyFillsClaimsMissingFromIDToken(t *testing.T) {
	t.Parallel()
	says := func(text string) http.HandlerFunc {
		return func(rw http.ResponseWriter, _ *http.Request) { _, _ = rw.Write([]byte(text)) }
	}
	const all = `{"sub":"1","email":"new@example.com","email_verified":true,"groups":["new"]}`
	address := map[string]any{"email": ana} // without an email in the ID token, a failed userinfo request would fail the sign-in

	for name, test := range map[string]struct {
		claims   map[string]any
		userInfo http.HandlerFunc
		email    string
		groups   []string // nil if the groups must be unknown
	}{
		"all of it":        {nil, says(all), "new@example.com", []string{"dev/new"}},
		"the groups alone": {map[string]any{"email": ana}, says(all), ana, []string{"dev/new"}},
		"the address alone": {map[string]any{"groups": []string{"old"}}, says(all), "new@example.com",
			[]string{"dev/old"}},
		"an address that is not verified stays so": {map[string]any{"email": ana, "email_verified": false}, says(all),
			"", []string{"dev/new"}},
		"an address that it did not verify": {nil, says(`{"sub":"1","email":"new@example.com","email_verified":false}`),
			"", nil},
		"too many groups for a token": {map[string]any{"_claim_names": map[string]string{"groups": "src1"}}, says(all),
			"new@example.com", nil},
		"another user":   {address, says(strings.Replace(all, `"1"`, `"2"`, 1)), ana, nil},
		"nobody":         {address, says(strings.Replace(all, `"sub":"1",`, "", 1)), ana, nil},
		"nonsense":       {address, says(`<html>`), ana, nil},
		"without an end": {address, says(all + strings.Repeat(" ", 2<<20)), ana, nil},
		"an error": {nil, func(rw http.ResponseWriter, _ *http.Request) { http.Error(rw, all, http.StatusForbidden) },
			"", nil},
		"no answer": {address, func(http.ResponseWriter, *http.Request) { panic(http.ErrAbortHandler) }, ana, nil},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			mesh := newTestMesh(t)
			e := mesh.startScriptedProvider()
			e.claims = func(c map[string]any) {
				for name, value := range test.claims {
					c[name] = value
				}
			}
			e.userInfo = func(rw http.ResponseWriter, r *http.Request) {
				if got := r.Header.Get("Authorization"); got != "Bearer a" {
					t.Errorf("Authorization header sent to userinfo = %q, want \"Bearer a\"", got)
				}
				test.userInfo(rw, r)
			}

			got := mesh.expectSignedIn(mesh.user().get(mesh.url("eu", "billing", "/")))
			if got.Email != test.email || got.GroupsUnknown != (test.groups == nil) ||
				gocmp.Diff(test.groups, got.Groups) != "" {
				t.Errorf("identity = %+v, want email %q and groups %v (unknown if there are none)", got, test.email, test.groups)
			}
		})
	}
}

func TestMultiTenantIssuerPrefixesSubjectAndGroupsWithTenant(t *testing.T) {
	t.Parallel()
	const tenant = "9122040d-6c67-4c5b-b112-36a304b66dad"
	for name, test := range map[string]struct {
		discovered, issuer string         // URL paths on the provider's host
		claims             map[string]any // claims in addition to groups and email
		allow              string         // the group that billing allows
		want               identityEcho   // the expected identity, including the policy decision
		refused            bool
	}{
		"a group of the tenant": {issuer: "/" + tenant + "/v2.0", allow: tenant + "/eng",
			want: identityEcho{Subject: "dev/" + tenant + "/1", Groups: []string{"dev/" + tenant + "/eng"}, Allowed: true}},
		"a group of another tenant": {issuer: "/other/v2.0", allow: tenant + "/eng",
			want: identityEcho{Subject: "dev/other/1", Groups: []string{"dev/other/eng"}}},
		"a policy without a tenant": {issuer: "/" + tenant + "/v2.0", allow: "eng",
			want: identityEcho{Subject: "dev/" + tenant + "/1", Groups: []string{"dev/" + tenant + "/eng"}}},
		"an address of the tenant's domain": {issuer: "/" + tenant + "/v2.0", allow: tenant + "/ops",
			claims: map[string]any{"xms_edov": "1"}, want: identityEcho{Subject: "dev/" + tenant + "/1", Email: ana,
				Groups: []string{"dev/" + tenant + "/eng"}}},
		"no tenant":        {issuer: "//v2.0", refused: true},
		"a path as tenant": {issuer: "/a/b/v2.0", refused: true},
		"another path":     {issuer: "/" + tenant + "/v1.0", refused: true},
		"the template":     {issuer: "/{tenantid}/v2.0", refused: true},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			mesh := newTestMesh(t)
			e := mesh.startScriptedProvider()
			e.discovery = func(d map[string]any) { d["issuer"] = e.server.URL + "/{tenantid}/v2.0" }
			e.claims = func(c map[string]any) {
				c["iss"], c["groups"], c["email"] = e.server.URL+test.issuer, []string{"eng"}, ana
				for name, value := range test.claims {
					c[name] = value
				}
			}
			text := strings.Replace(mesh.yaml(), mesh.idps["dev"].server.URL, e.server.URL, 1)
			mesh.apply(strings.NewReplacer("dev/engineering", "dev/"+cmp.Or(test.allow, "x/y"), "dev/finance", "dev/x/y").
				Replace(text))

			page := mesh.user().get(mesh.url("eu", "billing", "/"))
			if test.refused {
				mesh.expectPage(page, http.StatusForbidden, "sent an invalid response")
				return
			}

			got := mesh.expectSignedIn(page)
			got.Session, got.Node, got.URI = "", "", ""
			if diff := gocmp.Diff(test.want, got); diff != "" {
				t.Errorf("identity (-want +got):\n%s", diff)
			}
		})
	}
}
