package proxy_test

import (
	"encoding/base64"
	"encoding/json"
	"net/http"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/coder/websocket"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/proxy/assertion"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const rootYAML = "---\n{kind: TemporaryGroup, name: root, requesters: [okta/staff], approvers: [okta/leads], max: 4h}\n"

// billingFor returns the YAML of the temporary group root, and of a route with the given allow rules and
// assertion.groups setting.
func billingFor(allow, groups string) string {
	return rootYAML + `---
{kind: Route, name: billing, hosts: [billing.example.com], upstreams: [{url: "http://APP"}], identity_providers: [okta],
 allow: ` + allow + `, assertion: {groups: ` + groups + `, claim_headers: {X-Groups: groups}}}`
}

// approve commits an approved access request that makes ana a member of temporary/root.
func (mesh *testMesh) approve(id string, until time.Time) {
	mesh.requests = append(mesh.requests, state.PutAccessRequest(&iapmeshv1.AccessRequest{Id: id, Group: "root",
		Requester: &iapmeshv1.AccessPerson{Subject: "okta/00u1"}, EndsAt: state.Stamp(until), Epoch: mesh.at.Epoch,
		State: iapmeshv1.AccessRequestState_ACCESS_REQUEST_STATE_APPROVED}))
	mesh.commit(func(*keyring.Contents) {})
}

func (mesh *testMesh) withdraw() {
	mesh.requests = nil
	mesh.commit(func(*keyring.Contents) {})
}

func TestAssertionIncludesTemporaryGroupOnlyDuringMembership(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t, options{routes: billingFor("[{groups: [temporary/root]}, {groups: [okta/finance], paths: [/open/]}]", "matched")})
	ana := mesh.ana()
	checkGroups := func(path, want string) (expires int64) {
		t.Helper()
		headers := mesh.get("billing.example.com", path, ana).echo(t).Headers
		var claims struct {
			Groups []string
			Exp    int64
		}
		payload, _ := base64.RawURLEncoding.DecodeString(strings.Split(headers.Get(assertion.Header), ".")[1])
		if err := json.Unmarshal(payload, &claims); err != nil || strings.Join(claims.Groups, ",") != want ||
			headers.Get("X-Groups") != want {
			t.Errorf("the application got the assertion %s and X-Groups %q, want groups %s in both (decode error: %v)",
				payload, headers.Get("X-Groups"), want, err)
		}
		return claims.Exp
	}

	checkGroups("/open", "okta/finance")
	if res := mesh.get("billing.example.com", "/", ana); res.StatusCode != http.StatusForbidden {
		t.Errorf("status before the approval = %s, want 403", res.Status)
	}

	for _, lasts := range []time.Duration{3 * time.Minute, 4 * time.Minute} { // both are shorter than the lifetime of an assertion
		mesh.approve(lasts.String(), mesh.now.Add(lasts))
		if expires := checkGroups("/", "okta/finance,temporary/root"); expires != mesh.now.Add(lasts).Unix() {
			t.Errorf("the assertion expires at %s, want the end of the membership, %s from the start of the test",
				time.Unix(expires, 0), lasts)
		}
	}

	mesh.withdraw()
	checkGroups("/open", "okta/finance")

	var linked []string
	for _, r := range mesh.awaitRecords(audit.KindDecision, 5) {
		linked = append(linked, r.Detail["temporary_groups"]+r.Detail["access_requests"])
	}
	if !slices.Equal(linked, []string{"", "", "temporary/root3m0s", "temporary/root4m0s", ""}) {
		t.Errorf("temporary groups and access requests in the decision records = %q, want them in the third and fourth record only",
			linked)
	}
}

func TestProviderGroupNamedLikeTemporaryGroupDoesNotMatchDenyRules(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t, options{routes: billingFor(
		"[{authenticated: true}], deny: [{groups: [temporary/root], paths: [/review/]}]", "matched") + `
---
kind: Policy
name: only-root-deletes
cedar: |
  @id("only-root-deletes")
  forbid (principal, action, resource) when { context.http.method == "DELETE" }
  unless { principal in Group::"temporary/root" };`})
	ana, _ := mesh.signInAs("okta/root", "okta/staff", "okta/temporary/root", "okta/x,temporary/root")

	wants := func(when string, review, deletion int) {
		t.Helper()
		a := mesh.get("billing.example.com", "/review/1", ana).StatusCode
		b := mesh.do(mesh.request(http.MethodDelete, "billing.example.com", "/", ana)).StatusCode
		if a != review || b != deletion {
			t.Errorf("%s: status of the review = %d and of the deletion = %d, want %d and %d", when, a, b, review, deletion)
		}
	}

	wants("with similar groups of the provider", http.StatusOK, http.StatusForbidden)
	mesh.approve("1", mesh.now.Add(time.Hour))
	wants("as a member", http.StatusForbidden, http.StatusOK)
}

func TestKubernetesImpersonationIncludesTemporaryGroup(t *testing.T) {
	t.Parallel()
	mesh := newClusterMesh(t, options{routes: "assertion: {groups: all}\n" + rootYAML})
	mesh.approve("1", mesh.now.Add(time.Hour))
	got := mesh.do(mesh.kubectl(podsPath, "okta/eng", "okta/staff")).echo(t).Headers["Impersonate-Group"]
	if !slices.Contains(got, "iapmesh:temporary/root") {
		t.Errorf("Impersonate-Group = %q, want it to include iapmesh:temporary/root", got)
	}
}

func TestWithdrawingTemporaryMembershipClosesDependentConnections(t *testing.T) {
	t.Parallel()
	const only, also = "[{groups: [temporary/root]}]", "[{groups: [temporary/root]}, {groups: [okta/finance]}]"
	for name, tc := range map[string]struct {
		routes string
		ends   bool
	}{
		"only the group allows it":             {billingFor(only, "none"), true},
		"the application was told":             {billingFor(also, "matched"), true},
		"it was told, and no rule names it":    {billingFor("[{groups: [okta/finance]}]", "all"), true},
		"another rule allows it, without that": {billingFor(also, "none"), false},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			var clockOffset atomic.Int64
			mesh := newTestMesh(t, options{routes: tc.routes,
				now: func() time.Time { return time.Now().Add(time.Duration(clockOffset.Load())) }})
			mesh.approve("1", mesh.now.Add(5*time.Minute))
			c := mesh.webSocket(mesh.ana())

			works := func() bool {
				if c.Write(t.Context(), websocket.MessageText, []byte("x")) != nil {
					return false
				}
				_, _, err := c.Read(t.Context())
				return err == nil && mesh.live.Stats(nil).Streams == 1
			}

			mesh.approve("2", mesh.now.Add(time.Hour))
			clockOffset.Store(int64(6 * time.Minute))
			if mesh.apply(settingsYAML + tc.routes); !works() { // applying the configuration re-evaluates the connection
				t.Fatal("the connection was closed although the membership was extended")
			}

			if mesh.withdraw(); works() == tc.ends {
				t.Errorf("the connection is in the wrong state after the withdrawal, want closed = %t", tc.ends)
			}
		})
	}
}
