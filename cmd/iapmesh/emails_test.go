package main

import (
	"fmt"
	"html"
	"io"
	"net/http"
	"net/url"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/dev/idp"
	"github.com/iapmesh/iapmesh/testkit/adminlogin"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
	"github.com/iapmesh/iapmesh/testkit/tier"
)

const (
	sharedAddress = "ana@example.com"
	// claimant is the ID of the account that claims the address without verification. quotedClaimant is the
	// same ID, quoted for a shell.
	claimant       = "corp/x';$(id)<b>"
	quotedClaimant = `'corp/x'\'';$(id)<b>'`
)

// addClaimantProvider adds the provider corp. Ana has a verified address there, but too many groups for a
// token. Mallory claims Ana's address, and is in the group staff.
func addClaimantProvider(t *testing.T, mesh *nodetest.Mesh) {
	t.Helper()
	mux := http.NewServeMux()
	issuer := mesh.Serve(mux).URL

	provider := must.Get(idp.New(idp.Config{Issuer: issuer, ClientID: "mesh", ClientSecret: nodetest.ClientSecret,
		Users: []idp.User{
			{Username: sharedAddress, Password: mesh.Password(sharedAddress), Subject: "ana",
				Groups: strings.Fields(strings.Repeat("g ", 1000))},
			{Username: "mallory@example.com", Password: mesh.Password("mallory@example.com"), Groups: []string{"staff"},
				Subject: strings.TrimPrefix(claimant, "corp/"), UnverifiedEmail: "Ana@example.com"},
		}}))
	must.Do(t, provider.AllowRedirect(mesh.In("eu-west").Console("/.iapmesh/callback")))
	mux.Handle("/", provider.Handler())

	mesh.Apply(fmt.Sprintf("{kind: IdentityProvider, name: corp, oidc: {issuer: %q, ca: %q, client_id: mesh, "+
		"client_secret: {secret: dev-client}}}", issuer, mesh.CertPEM()))
}

func TestUnverifiedEmailIsReportedButGrantsNoRole(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	const mallory, entry = "mallory@example.com", "[email:corp/" + sharedAddress + "]"
	mesh := nodetest.StartWithConsole(t, "eu-west")
	eu, line, browser := mesh.In("eu-west"), newCommandLine(t, mesh), mesh.Browser()
	addClaimantProvider(t, mesh)
	shows := func(path, want string) {
		t.Helper()
		resp := must.Get(browser.Get(t.Context(), eu.Console(path)))
		defer resp.Body.Close()
		body := string(must.Get(io.ReadAll(resp.Body)))
		if !strings.Contains(html.UnescapeString(body), want) || strings.Contains(body, "$(id)<b>") {
			t.Errorf("page %s lacks %q, or does not escape the account ID:\n%s", path, want, body)
		}
	}

	// An unverified address grants no role, and does not raise the role that a group grants.
	mesh.SetConsoleRoles("command_line: true, owners: " + entry)
	_, err := adminlogin.New(mesh, eu).Person(t.Context(), mallory)
	if err == nil || !strings.Contains(err.Error(), "has not verified your email address") {
		t.Errorf("login with an unverified address: got error %v, want \"has not verified your email address\"", err)
	}
	mesh.SetConsoleRoles("command_line: true, viewers: [corp/staff], owners: " + entry)
	must.Get(browser.SignIn(t.Context(), eu.Console("/"), mallory, mesh.Password(mallory))).Body.Close()
	shows("/", claimant+", viewer")

	line.eventually([]string{claimant, "Ana@example.com"}, "get", "users", "-o", "wide")
	for _, path := range []string{"/users?q=", "/access/user?q=", "/sessions?q=", "/sessions/block?user=",
		"/devices?q=", "/connections?user=", "/audit?q=", "/recordings?user="} {
		shows(path+sharedAddress, "iapmesh revoke user --block --wait "+quotedClaimant)
	}
	checkLookupsNameClaimant(t, line)

	form := must.Get(browser.Client.PostForm(eu.Console("/access/new?type=web"), url.Values{"group": {sharedAddress}}))
	defer form.Body.Close()
	if body := must.Get(io.ReadAll(form.Body)); !strings.Contains(string(body), "enter <code>user:corp/") {
		t.Errorf("the access form does not say how to select the account:\n%s", body)
	}

	// The verified address gives the role, although the groups are unknown.
	ana := &commandLine{t, mesh, t.TempDir() + "/ana.json"}
	must.Get(must.Get(adminlogin.New(mesh, eu).Person(t.Context(), sharedAddress)).Save(ana.profile))
	ana.expectOutput(0, "owner", "", "whoami")
	mesh.SetConsoleRoles("command_line: true, operators: [corp/staff], viewers: " + entry)
	ana.expectOutput(1, "has the role viewer", "", "revoke", "user", claimant)

	// The verified address can also make Ana the editor of a zone.
	mesh.Apply("{kind: Zone, name: shop, editors: {hosts: [shop.example.com], groups: " + entry + "}}")
	mesh.SetConsoleRoles("command_line: true, operators: [corp/staff]")
	ana.expectOutput(0, "shop", "", "whoami")
	ana.expectOutput(0, "editor (zone shop)", "", "get", "admins")

	// A block by address applies only to the verified account, and the command still reports the other one.
	line.eventually([]string{"corp/ana"}, "get", "users")
	line.expectOutput(0, "revoke user "+quotedClaimant+" --block", "", "revoke", "user", sharedAddress, "--block", "--wait")
	ana.expectOutput(1, "the account is blocked", "", "get", "routes")
	shows("/", claimant+", operator")

	line.expectOutput(0, "blocked user", "", "revoke", "user", claimant, "--block", "--all-providers", "--email", sharedAddress)
	line.expectOutput(1, "the blocked account", "", "get", "sessions", sharedAddress)
	line.expectOutput(0, "iapmesh unblock user "+quotedClaimant+"\n", "", "revoke", "user", claimant)

	// The block has recorded the address, so this command does not ignore the account, and must not warn.
	line.expectOutput(0, "unblocked", "", "unblock", "user", "corp/ana")
	line.expectOutput(0, "", "", "unblock", "user", sharedAddress)
}

func checkLookupsNameClaimant(t *testing.T, line *commandLine) {
	t.Helper()
	for command, status := range map[string]int{
		"get users": 1, "describe user": 1, "get sessions": 1, "get consents": 1, "get devices": 1,
		"get memberships": 1, "access": 1, "revoke user": 1, "unblock user": 1, "delete revocation": 1,
		"get connections --user": 0, "get recordings --user": 0, "query audit": 0, "query audit --user": 0,
	} {
		line.expectOutput(status, "iapmesh "+command+" "+quotedClaimant, "", append(strings.Fields(command), sharedAddress)...)
	}

	line.expectOutput(1, "claimed without verification by", "", "get", "users", sharedAddress)
	line.expectOutput(1, "iapmesh access "+quotedClaimant, "", "explain", sharedAddress)
	line.expectOutput(1, quotedClaimant+" --block --all-providers --email "+sharedAddress, "",
		"revoke", "user", sharedAddress, "--block", "--all-providers")
}
