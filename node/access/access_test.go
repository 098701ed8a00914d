package access_test

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/access"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/signin/directory"
	"github.com/iapmesh/iapmesh/node/signin/signins"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// now is a Tuesday, 10:00 in Paris.
var now = time.Date(2026, 11, 24, 9, 0, 0, 0, time.UTC)

const settings = `
kind: Settings
name: mesh
issuer: https://auth.example.com
sign_in_host: auth.example.com
---
kind: IdentityProvider
name: okta
oidc: {issuer: https://example.okta.com, client_id: iapmesh}
---
kind: IdentityProvider
name: google
oidc: {issuer: https://accounts.google.com, client_id: iapmesh}
---
kind: Schedule
name: office
time_zone: Europe/Paris
days: [mon-fri]
from: "09:00"
to: "18:00"
`

const routes = settings + `---
kind: Route
name: billing
hosts: [billing.example.com]
upstreams: [{url: http://10.0.0.5:8080}]
identity_providers: [okta]
allow: [{groups: [okta/finance]}, {groups: [okta/auditors], methods: read, hours: office}]
deny: [{groups: [okta/contractors], paths: [/admin/]}]
---
kind: Route
name: warehouse
hosts: ["*.warehouse.example.com"]
path: /stock
upstreams: [{url: http://10.0.0.6:8080}]
identity_providers: [okta]
allow: [{groups: [okta/eng], ips: [10.0.0.0/8]}]
---
kind: Route
name: menu
hosts: [menu.example.com]
upstreams: [{url: http://10.0.0.7:8080}]
allow: [{anyone: true}]
---
kind: Route
name: db
hosts: [db.example.com]
upstreams: [{url: tcp://10.0.0.8:5432}]
identity_providers: [okta]
allow: [{groups: [okta/eng]}]
`

// fakeMesh provides the view and the sign-ins that an access.Server reads.
type fakeMesh struct {
	view        *state.View
	lastSignIns []*iapmeshv1.SignIn
}

func (m *fakeMesh) Load() *state.View { return m.view }

func (m *fakeMesh) Directory(context.Context) (*directory.Users, error) {
	return directory.UsersOf(slices.Clone(m.lastSignIns)), nil
}

func (m *fakeMesh) signIn(email string, who identity.Identity) {
	who.Email, who.AMR, who.AuthTime = email, []string{"pwd"}, now.Add(-time.Hour)
	m.lastSignIns = append(m.lastSignIns, &iapmeshv1.SignIn{Identity: signins.IdentityProto(who), SignedInAt: state.Stamp(who.AuthTime),
		CheckedAt: state.Stamp(who.AuthTime), SourceAddress: "203.0.113.24"})
}

func newMesh(t testing.TB, yaml string, blocked ...string) *fakeMesh {
	t.Helper()
	docs, err := resource.Parse("mesh.yaml", []byte(yaml))
	if err != nil {
		t.Fatal(err)
	}
	config, err := resource.Compile(docs, []string{"eu-west"})
	if err != nil {
		t.Fatal(err)
	}

	at, revoked := revision.Revision{Epoch: 1, Index: 5}, map[string]*keyring.Revocation{}
	for _, subject := range blocked {
		revoked[subject] = &keyring.Revocation{Kind: keyring.RevokeSubject, Value: subject, Block: true}
	}
	return &fakeMesh{view: &state.View{Revision: at, Config: config, Keyring: keyring.NewSnapshot(at, keyring.Contents{
		Revocations: map[keyring.RevocationKind]map[string]*keyring.Revocation{keyring.RevokeSubject: revoked}})}}
}

func (m *fakeMesh) listAccess(t testing.TB, req *iapmeshv1.ListAccessRequest) *iapmeshv1.ListAccessResponse {
	t.Helper()
	resp, err := m.server().ListAccess(t.Context(), req)
	if err != nil {
		t.Fatal(err)
	}
	return resp
}

func (m *fakeMesh) server() *access.Server {
	return access.New(access.Config{Views: m, Users: m, Region: "eu-west", Now: func() time.Time { return now }})
}

// formatAccess renders each row of a response as "ROUTE: ANSWER POLICY WHEN …", followed by "!" if a
// request would be refused right now.
func formatAccess(resp *iapmeshv1.ListAccessResponse) (out []string) {
	for _, a := range resp.Access {
		line := a.Route + ": " + strings.ToLower(strings.TrimPrefix(a.Answer.String(), "ACCESS_ANSWER_"))
		for _, term := range a.Terms {
			line += strings.TrimRight(fmt.Sprintf(" %s %s", term.Policy, strings.Join(term.When, " and ")), " ")
		}
		if line += a.Reason; !a.Now {
			line += "!"
		}
		out = append(out, line)
	}
	return out
}

func TestListAccessReportsRoutesAndConditionsForUser(t *testing.T) {
	t.Parallel()
	m := newMesh(t, routes, "okta/mallory")
	m.signIn("ana@example.com", identity.Identity{Subject: "okta/ana", Groups: []string{"okta/auditors", "okta/eng"}})
	m.signIn("ana@example.com", identity.Identity{Subject: "google/7", GroupsUnknown: true})
	m.signIn("mallory@example.com", identity.Identity{Subject: "okta/mallory", Groups: []string{"okta/finance"}})

	const (
		office  = "during office (mon-fri, 09:00 to 18:00, Europe/Paris)"
		reading = "with method GET or HEAD or OPTIONS"
	)
	for name, tc := range map[string]struct {
		req  *iapmeshv1.ListAccessRequest
		want []string
	}{
		"by account": {&iapmeshv1.ListAccessRequest{User: "okta/ana"}, []string{"db: yes db#0", "menu: yes menu#0",
			"billing: depends billing#1 " + reading + " and " + office, "warehouse: depends warehouse#0 from address 10.0.0.0/8!"}},
		"by e-mail address, at one route": {&iapmeshv1.ListAccessRequest{User: "Ana@example.com", Route: "billing"},
			[]string{"billing: depends billing#1 " + reading + " and " + office, "billing: nothis route requires a sign-in with okta!"}},
		"somebody who is blocked": {&iapmeshv1.ListAccessRequest{User: "okta/mallory", Route: "billing"},
			[]string{"billing: noan administrator has blocked this user!"}},
		"what is open to anyone": {&iapmeshv1.ListAccessRequest{User: "okta/mallory", Route: "menu"}, []string{"menu: yes menu#0"}},
		"groups of nobody in particular": {&iapmeshv1.ListAccessRequest{Route: "billing",
			Groups: []string{"okta/finance", "okta/contractors"}}, []string{"billing: depends billing#0 billing!0 at path /admin"}},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			if d := cmp.Diff(tc.want, formatAccess(m.listAccess(t, tc.req))); d != "" {
				t.Error(d)
			}
		})
	}
}

func TestListAccessCountsAndListsUsersAllowedOnRoute(t *testing.T) {
	t.Parallel()
	m := newMesh(t, routes)
	m.signIn("tom@example.com", identity.Identity{Subject: "okta/tom", Groups: []string{"okta/finance"}})
	m.signIn("eve@example.com", identity.Identity{Subject: "okta/eve", Groups: []string{"okta/eng"}})
	m.signIn("bob@example.com", identity.Identity{Subject: "okta/bob", Groups: []string{"okta/finance"}})

	resp := m.listAccess(t, &iapmeshv1.ListAccessRequest{Route: "billing", Limit: 1})
	if resp.Allowed != 2 || resp.Counted != 3 || len(resp.Users) != 1 || resp.Users[0].Email != "bob@example.com" ||
		len(resp.Terms) != 3 || !resp.Terms[0].Deny || !resp.Since.AsTime().Equal(now.AddDate(0, 0, -30)) {
		t.Errorf("ListAccess = %v, want 2 of 3 users allowed, only bob listed, 3 terms with the deny first, and Since 30 days ago",
			resp)
	}
}

func TestListAccessRejectsInvalidQueries(t *testing.T) {
	t.Parallel()
	m := newMesh(t, routes)
	for name, tc := range map[string]struct {
		req      *iapmeshv1.ListAccessRequest
		kind     fault.Kind
		wantText string
	}{
		"somebody who never signed in": {&iapmeshv1.ListAccessRequest{User: "new@example.com"}, fault.NotFound, "within 30 days"},
		"no such route":                {&iapmeshv1.ListAccessRequest{Route: "biling"}, fault.NotFound, `did you mean "billing"`},
		"groups of two providers": {&iapmeshv1.ListAccessRequest{Groups: []string{"okta/a", "google/b"}}, fault.Invalid,
			"google/b"},
		"nothing":  {&iapmeshv1.ListAccessRequest{}, fault.Invalid, "specify a user"},
		"too many": {&iapmeshv1.ListAccessRequest{Route: "billing", Limit: 10_001}, fault.Invalid, "the maximum is 10000"},
	} {
		_, err := m.server().ListAccess(t.Context(), tc.req)
		if !fault.Is(err, tc.kind) || !strings.Contains(err.Error(), tc.wantText) {
			t.Errorf("%s: ListAccess returned error %v, want kind %v containing %q", name, err, tc.kind, tc.wantText)
		}
	}
}

// largeMesh returns a configuration with 1,000 routes.
func largeMesh() string {
	var yaml strings.Builder
	yaml.WriteString(settings)
	for i := range 1000 {
		fmt.Fprintf(&yaml, "---\nkind: Route\nname: r%d\nhosts: [r%d.example.com]\nupstreams: [{url: http://10.0.0.5:8080}]\n"+
			"identity_providers: [okta]\nallow: [{groups: [okta/g%d]}, {groups: [okta/g%d], hours: office, mfa: 1h}]\n"+
			"deny: [{paths: [/admin/], groups: [okta/g1]}]\n", i, i, i%300, (i+7)%300)
	}
	return yaml.String()
}

// signInMany signs in 10,000 users in 300 groups.
func (m *fakeMesh) signInMany() {
	for i := range 10_000 {
		m.signIn(fmt.Sprintf("u%d@example.com", i), identity.Identity{Subject: fmt.Sprint("okta/u", i),
			Groups: []string{fmt.Sprint("okta/g", i%300), fmt.Sprint("okta/g", i*7%300), fmt.Sprint("okta/h", i%50)}})
	}
}

func BenchmarkListAccess(b *testing.B) {
	m := newMesh(b, largeMesh())
	m.signInMany()
	for name, req := range map[string]*iapmeshv1.ListAccessRequest{"user": {User: "okta/u7"}, "route": {Route: "r7", Limit: 10_000}} {
		b.Run(name, func(b *testing.B) {
			for b.Loop() {
				m.listAccess(b, req)
			}
		})
	}
}
