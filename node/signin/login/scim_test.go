package login_test

import (
	"context"
	"encoding/json"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"net/url"
	"slices"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/signin/login"
	"github.com/iapmesh/iapmesh/node/signin/signins"
)

// fakeSignIns is a fake store of signed-in users. It maps each subject to the user's names at the identity
// provider.
type fakeSignIns struct {
	users map[string][]string
	fails error
}

func (s *fakeSignIns) Users(_ context.Context, provider string, names ...string) (found []string, err error) {
	for subject, known := range s.users {
		if strings.HasPrefix(subject, provider+"/") && slices.ContainsFunc(names, func(name string) bool {
			return slices.Contains(known, name)
		}) {
			found = append(found, subject)
		}
	}
	return found, nil
}

func (*fakeSignIns) EndLateSignIns(context.Context, string, ...string) error { return nil }

func (s *fakeSignIns) EndSessions(_ context.Context, _ string, who signins.Who, _ string) error {
	if s.fails == nil {
		delete(s.users, who.Subject)
	}
	return s.fails
}

// scimServer sets up the leader's SCIM endpoints. It returns the fake user store and a function that sends
// a request and decodes the response.
func scimServer(t testing.TB) (*fakeSignIns, func(method, path, token, body string) (int, map[string]any)) {
	mesh := newTestMesh(t)
	mesh.apply(strings.Replace(mesh.yaml(), "name: dev\n", "name: dev\nscim_token: {secret: other-client}\n", 1))
	users, mux := &fakeSignIns{}, http.NewServeMux()
	login.NewReports(login.ReportsConfig{Views: mesh.views, SignIns: users, Logger: slog.New(slog.DiscardHandler),
		Refresher: login.NewRefresher(mesh.regions["eu"].secrets, slog.New(slog.DiscardHandler), mesh.now),
		Now:       mesh.now}).Handle(mux)

	ctx := t.Context()
	return users, func(method, path, token, body string) (int, map[string]any) {
		r := httptest.NewRequestWithContext(ctx, method, path, strings.NewReader(body))
		r.Header.Set("Authorization", token)
		w := httptest.NewRecorder()
		mux.ServeHTTP(w, r)
		answer := map[string]any{}
		if w.Body.Len() > 0 && json.Unmarshal(w.Body.Bytes(), &answer) != nil {
			t.Errorf("%s %s: status %d with body %q, want a JSON body", method, path, w.Code, w.Body)
		}
		return w.Code, answer
	}
}

const scimToken = "Bearer " + clientSecret

// The requests are taken from the documentation of Okta (developer.okta.com/docs/reference/scim/scim-20)
// and Entra ID (learn.microsoft.com/entra/identity/app-provisioning/use-scim-to-provision-users-and-groups,
// and application-provisioning-config-problem-scim-compatibility).
func TestSCIMDeactivationEndsSessions(t *testing.T) {
	t.Parallel()
	const okta = `{"schemas": ["urn:ietf:params:scim:schemas:core:2.0:User"], "userName": "test.user@okta.local",
		"name": {"givenName": "Test", "familyName": "User"}, "emails": [{"primary": true, "value": "test.user@okta.local",
		"type": "work"}], "displayName": "Test User", "locale": "en-US", "externalId": "00ujl29u0le5T6Aj10h7", "groups": [],
		"password": "1mz050nq", "active": true}`
	const entra = `{"schemas": ["urn:ietf:params:scim:schemas:core:2.0:User",
		"urn:ietf:params:scim:schemas:extension:enterprise:2.0:User"], "externalId": "0a21f0f2-8d2a-4f8e-bf98-7363c4aed4ef",
		"userName": "Test_User_00aa00aa", "active": true, "emails": [{"primary": true, "type": "work",
		"value": "Test_User_11bb11bb@testuser.com"}], "meta": {"resourceType": "User"}, "name": {"formatted":
		"givenName familyName", "familyName": "familyName", "givenName": "givenName"}, "roles": []}`
	patch := func(operation string) string {
		return `{"schemas": ["urn:ietf:params:scim:api:messages:2.0:PatchOp"], "Operations": [` + operation + `]}`
	}

	users, send := scimServer(t)
	for name, tc := range map[string]struct {
		created string
		known   string // the name by which the mesh knows the user
		method  string
		body    string
		ends    bool
	}{
		"Okta deactivates": {okta, "00ujl29u0le5T6Aj10h7", "PATCH",
			patch(`{"op": "replace", "value": {"active": false}}`), true},
		"Okta deactivates in a custom application": {okta, "test.user@okta.local", "PUT",
			strings.Replace(okta, `"active": true`, `"active": false`, 1), true},
		"Okta updates": {okta, "test.user@okta.local", "PUT", okta, false},
		"Okta updates, and says nothing of active": {okta, "test.user@okta.local", "PUT",
			strings.Replace(okta, `, "active": true`, "", 1), false},
		"Entra ID disables": {entra, "Test_User_11bb11bb@testuser.com", "PATCH",
			patch(`{"op": "Replace", "path": "active", "value": "False"}`), true},
		"Entra ID disables, with its flag": {entra, "Test_User_00aa00aa", "PATCH",
			patch(`{"op": "replace", "path": "active", "value": false}`), true},
		"Entra ID enables": {entra, "Test_User_00aa00aa", "PATCH",
			patch(`{"op": "Replace", "path": "active", "value": "True"}`), false},
		"Entra ID deletes a user, whose name it changes": {entra, "Test_User_00aa00aa", "PATCH",
			patch(`{"op": "Replace", "path": "userName", "value": "0a21f0f2Test_User_00aa00aa"},
				{"op": "Replace", "path": "active", "value": "False"}`), true},
		"Entra ID updates": {entra, "Test_User_00aa00aa", "PATCH",
			patch(`{"op": "Replace", "path": "emails[type eq \"work\"].value", "value": "updatedEmail@microsoft.com"},
				{"op": "Replace", "path": "name.familyName", "value": "false"},
				{"op": "Add", "path": "nickName", "value": "Babs"}`), false},
		"Entra ID updates, with its flag": {entra, "Test_User_00aa00aa", "PATCH",
			patch(`{"op": "replace", "value": {"displayName": "Bjfe", "name.givenName": "Kkom",
				"urn:ietf:params:scim:schemas:extension:enterprise:2.0:User:employeeNumber": "Aklq"}}`), false},
		"by the attribute's full name": {entra, "Test_User_00aa00aa", "PATCH",
			patch(`{"op": "replace", "path": "urn:ietf:params:scim:schemas:core:2.0:User:active", "value": false}`), true},
		"removed":      {entra, "Test_User_00aa00aa", "PATCH", patch(`{"op": "remove", "path": "active"}`), true},
		"deleted":      {entra, "Test_User_00aa00aa", "DELETE", "", true},
		"another user": {entra, "ana@example.com", "DELETE", "", false},
	} {
		users.users = map[string][]string{"dev/1": {tc.known}, "dev/2": {"bob"}, "other/1": {tc.known}}
		status, user := send("POST", "/dev/scim/v2/Users", scimToken, tc.created)
		id, _ := user["id"].(string)
		if status != http.StatusCreated || len(users.users) != 3 || id == "" || user["active"] != true {
			t.Errorf("%s: creating the user returned %d %v, want 201 with an ID and active=true, and no session ended",
				name, status, user)
			continue
		}

		if status, again := send("GET", "/dev/scim/v2/Users/"+id, scimToken, ""); status != http.StatusOK ||
			again["id"] != id || again["userName"] != user["userName"] || again["externalId"] != user["externalId"] {
			t.Errorf("%s: reading the user returned %d %v, want 200 with the same id, userName and externalId",
				name, status, again)
		}

		status, user = send(tc.method, "/dev/scim/v2/Users/"+id, scimToken, tc.body)
		if _, left := users.users["dev/1"]; left == tc.ends || len(users.users) < 2 {
			t.Errorf("%s: after the response %d %v, signed-in users = %v; want dev/1 signed out = %v and the others still signed in",
				name, status, user, users.users, tc.ends)
		}
		if tc.method == "DELETE" && status == http.StatusNoContent {
			continue
		}
		if status != http.StatusOK || user["id"] != id || user["active"] != !tc.ends {
			t.Errorf("%s: the change returned %d %v, want 200 with the same ID, and the user inactive = %v",
				name, status, user, tc.ends)
		}
	}
}

func TestSCIMSearchFindsSignedInUsers(t *testing.T) {
	t.Parallel()
	users, send := scimServer(t)
	users.users = map[string][]string{"dev/1": {"1", `a"na@example.com`}}
	for filter, want := range map[string]float64{
		"":                                0, // Okta's connection test; the server never lists all users
		`userName eq "non-existent user"`: 0, // Entra ID's connection test
		`userName eq "a\"na@example.com"`: 1,
		`emails[type eq "work"].value eq "a\"na@example.com"`: 1,
		`externalId EQ "1"`:                      1,
		`userName eq "1" or userName eq "2"`:     -1,
		`userName sw "1"`:                        -1,
		`password eq "1"`:                        -1,
		`userName eq "` + "\xff" + ``:            -1,
		`userName eq ` + strings.Repeat("(", 99): -1,
	} {
		status, list := send("GET", "/dev/scim/v2/Users?startIndex=1&count=100&filter="+url.QueryEscape(filter), scimToken, "")
		if total, ok := list["totalResults"].(float64); ok != (want >= 0) || ok && total != want ||
			!ok && status != http.StatusBadRequest {
			t.Errorf("search with filter %s returned %d %v, want totalResults %v (-1 means status 400)",
				filter, status, list, want)
		}
		if want != 1 {
			continue
		}

		found, _ := list["Resources"].([]any)[0].(map[string]any)
		id, _ := found["id"].(string)
		if status, _ := send("DELETE", "/dev/scim/v2/Users/"+id, scimToken, ""); status != http.StatusNoContent || len(users.users) != 0 {
			t.Errorf("filter %s: deleting the found user %v returned %d, want 204 and the user signed out",
				filter, found, status)
		}
		users.users = map[string][]string{"dev/1": {"1", `a"na@example.com`}}
	}
}

func TestSCIMRejectsInvalidRequestsWithoutEndingSessions(t *testing.T) {
	t.Parallel()
	users, send := scimServer(t)
	_, ana := send("POST", "/dev/scim/v2/Users", scimToken, `{"userName": "ana"}`)
	id, _ := ana["id"].(string)

	for name, tc := range map[string]struct {
		method, path, token, body string
		fails                     error
		want                      int
	}{
		"no token":            {"DELETE", "/dev/scim/v2/Users/" + id, "", "", nil, 401},
		"another token":       {"DELETE", "/dev/scim/v2/Users/" + id, scimToken + "x", "", nil, 401},
		"a part of the token": {"DELETE", "/dev/scim/v2/Users/" + id, scimToken[:12], "", nil, 401},
		"another scheme":      {"DELETE", "/dev/scim/v2/Users/" + id, "Basic " + clientSecret, "", nil, 401},
		"a provider without":  {"DELETE", "/other/scim/v2/Users/" + id, scimToken, "", nil, 404},
		"no provider":         {"DELETE", "/x/scim/v2/Users/" + id, scimToken, "", nil, 404},
		"an id of nobody":     {"DELETE", "/dev/scim/v2/Users/4711", scimToken, "", nil, 404},
		"a group":             {"POST", "/dev/scim/v2/Groups", scimToken, `{"displayName": "x"}`, nil, 404},
		"no JSON":             {"PATCH", "/dev/scim/v2/Users/" + id, scimToken, `{`, nil, 400},
		"no operation":        {"PATCH", "/dev/scim/v2/Users/" + id, scimToken, `{}`, nil, 400},
		"neither yes nor no": {"PATCH", "/dev/scim/v2/Users/" + id, scimToken,
			`{"Operations": [{"op": "replace", "path": "active", "value": "maybe"}]}`, nil, 400},
		"nobody":    {"POST", "/dev/scim/v2/Users", scimToken, `{"active": true}`, nil, 400},
		"two lines": {"POST", "/dev/scim/v2/Users", scimToken, `{"userName": "a\nb"}`, nil, 400},
		"too many at once": {"DELETE", "/dev/scim/v2/Users/" + id, scimToken, "",
			fault.New(fault.Exhausted, "too many"), 429},
		"no leader": {"DELETE", "/dev/scim/v2/Users/" + id, scimToken, "", fault.New(fault.Unavailable, "?"), 503},
	} {
		users.users, users.fails = map[string][]string{"dev/1": {"ana"}}, tc.fails
		status, answer := send(tc.method, tc.path, tc.token, tc.body)
		detail, _ := answer["detail"].(string)
		if status != tc.want || detail == "" || len(users.users) != 1 {
			t.Errorf("%s: response = %d %v, want status %v with a detail, and the user still signed in",
				name, status, answer, tc.want)
		}
	}

	for _, kind := range []string{"ServiceProviderConfig", "Schemas", "ResourceTypes", "Groups"} {
		if status, answer := send("GET", "/dev/scim/v2/"+kind, scimToken, ""); status != 200 || answer["schemas"] == nil {
			t.Errorf("GET %s: response = %d %v, want 200 with schemas", kind, status, answer)
		}
	}
}

func (*fakeSignIns) BelongElsewhere(context.Context, string, []string, string) (bool, error) {
	return false, nil
}
