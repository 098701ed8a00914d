package login_test

import (
	"fmt"
	"maps"
	"net/http"
	"slices"
	"strings"
	"testing"
)

const serverKey = "host_key: ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIOMqqnkVzrm0SdG6UOoqKLsabgH5C9okWi0dh2l9GKJl"

func fleetRoute(name, fields string, servers ...string) string {
	text := fmt.Sprintf("\n---\nkind: Route\nname: %s\nhosts: ['*.%[1]s.localhost']\n%s\nupstreams:\n", name, fields)
	for _, server := range servers {
		text += fmt.Sprintf("- {server: %q, url: 'ssh://%[1]s.internal:22', %s}\n", server, serverKey)
	}
	return text
}

func TestPortalListsSSHServersThatUserMayAccess(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	const web = "identity_providers: [dev]\nssh: {accounts: [a]}\nallow: [{authenticated: true, servers: web-*}]"
	many := []string{"db-1"}
	for i := range 14 {
		many = append(many, fmt.Sprintf("web-%02d", i))
	}
	mesh.apply(mesh.yaml() + fleetRoute("a", web+"\ndeny: [{servers: web-00}]", many...) + fleetRoute("b", web, "*") +
		fleetRoute("c", web, "db-1"))

	u := mesh.user()
	mesh.expectSignedIn(u.signIn(mesh.url("us", "billing", "/"), ana))
	for asked, want := range map[string][]string{
		"":       {strings.Join(many[2:14], ", ") + ". Search for more.", "web-*"},
		"WEB-13": {"web-13"},
		"db-1":   nil,
	} {
		page := body(t, u.get(mesh.url("us", "auth", "/.iapmesh/routes?q="+asked)))
		commands := findAll(`ssh-config ([^ ]*) `, page)
		if got := findAll(`Servers: ([^<]*)`, page); !slices.Equal(got, want) ||
			want != nil && commands[0] != "'*.a.localhost'" {
			t.Errorf("portal search for %q: servers = %q and ssh-config patterns = %q, want servers %q and, if any, '*.a.localhost' first",
				asked, got, commands, want)
		}
	}
}

// takesAccountsFrom adds an SSH route whose personal accounts come from the given provider's claim.
func (mesh *testMesh) takesAccountsFrom(provider, claim string) {
	mesh.t.Helper()
	text := fleetRoute("fleet", fmt.Sprintf("identity_providers: [%s]\nssh: {personal_accounts: {provider: %[1]s, claim: %q}}",
		provider, claim), "*")
	for _, d := range mesh.config.Documents() {
		text += "---\n" + string(d.JSON) + "\n"
	}
	mesh.apply(text)
}

func TestSessionCarriesPersonalAccountClaim(t *testing.T) {
	t.Parallel()
	for _, tc := range []struct {
		token          any
		userInfo, want string
	}{
		{"Acosta", `"other"`, "Acosta"},
		{[]string{"acosta"}, `"other"`, "acosta"},
		{nil, `"acosta"`, "acosta"},
		{nil, "null", ""},
		{[]string{"acosta", "bob"}, `"other"`, ""},
		{1000, `"other"`, ""},
		{"ana\n", `"other"`, ""},
		{strings.Repeat("a", 65), `"other"`, ""},
	} {
		mesh := newTestMesh(t)
		e := mesh.startScriptedProvider()
		mesh.takesAccountsFrom("dev", "posix.name")
		e.claims = func(c map[string]any) {
			c["email"], c["groups"], c["nickname"] = ana, []string{}, "root"
			c["posix"] = map[string]any{"name": tc.token}
		}
		e.userInfo = func(w http.ResponseWriter, _ *http.Request) {
			fmt.Fprintf(w, `{"sub":"1","posix":{"name":%s}}`, tc.userInfo)
		}

		want := map[string]string{"posix.name": tc.want}
		if tc.want == "" {
			want = nil
		}
		if got := mesh.expectSignedIn(mesh.user().get(mesh.url("eu", "billing", "/"))); !maps.Equal(got.Claims, want) {
			t.Errorf("with %q in the ID token and %s at userinfo: session claims = %q, want %v",
				tc.token, tc.userInfo, got.Claims, want)
		}
	}
}

func TestSessionCarriesPersonalAccountSAMLAttribute(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	p := mesh.samlProvider("")
	const uid = "urn:oid:0.9.2342.19200300.100.1.1"
	mesh.takesAccountsFrom("corp", uid)
	u := mesh.user()
	if got := mesh.expectSignedIn(u.form(p.answer(u, mesh.url("eu", "billing.shop", "/")), nil)); got.Claims[uid] != "ana" {
		t.Errorf("identity = %+v, want the uid attribute \"ana\" among its claims", got)
	}
}
