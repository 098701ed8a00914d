package integration_test

import (
	"crypto/ed25519"
	"fmt"
	"net/url"
	"slices"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/cluster/profile"
	"github.com/iapmesh/iapmesh/dev/idp"
	"github.com/iapmesh/iapmesh/keyring"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/scenario"
)

func (m *ssoMesh) setZoneEditors(zone string, entries ...string) {
	m.t.Helper()
	m.Apply(fmt.Sprintf("{kind: Zone, name: %s, editors: {hosts: [%[1]s.example.com], groups: [%s]}}",
		zone, strings.Join(entries, ", ")))
}

// isOnlyEditorOf checks that the session has the role editor for exactly the given zones, and that it can
// list no other administrator.
func (a *ssoAdmin) isOnlyEditorOf(zones ...string) {
	a.t.Helper()
	resp := must.Get(profile.Unary(a.t.Context(), a.client, iapmeshv1.AdminServiceClient.ListAdmins, nil))
	if s := resp.Sessions; len(resp.Admins) > 0 || len(s) != 1 || s[0].Id != a.Session.ID ||
		s[0].Role != iapmeshv1.AdminRole_ADMIN_ROLE_EDITOR || !slices.Equal(s[0].Zones, zones) {
		a.t.Errorf("%s sees %v, want only an editor's session for %v", a.Name, resp, zones)
	}
}

func TestZoneEditorLoginGrantsOnlyItsZones(t *testing.T) {
	t.Parallel()
	const (
		person = "mallory@example.com"
		roles  = "command_line: true, owners: [dev/engineering]"
	)
	mesh, ctx := startCIMesh(t, "eu-west"), t.Context()
	mesh.SetConsoleRoles(ssoRoles)
	mesh.setZoneEditors("shop", "dev/finance", "email:dev/"+person, "service/apply")
	mesh.setZoneEditors("wiki", "email:dev/"+person)

	editor, viewer, job := mesh.login(person), mesh.login(ssoViewer), mesh.job(mesh.token())
	editor.isOnlyEditorOf("shop", "wiki")
	job.isOnlyEditorOf("shop")
	if d := mesh.awaitAuditRecord(person, "admin.login", audit.Allow).Detail; d["role"] != "editor" || d["zones"] != "shop, wiki" {
		t.Errorf("details of the login's audit record = %v, want the role editor and the zones \"shop, wiki\"", d)
	}

	_, err := profile.Unary(ctx, mesh.storedAdmin().client, iapmeshv1.AdminServiceClient.IssueAdmin,
		&iapmeshv1.IssueAdminRequest{Name: "team", Role: iapmeshv1.AdminRole_ADMIN_ROLE_EDITOR,
			Csr: must.Get(keyring.NewCSR(ed25519.NewKeyFromSeed(make([]byte, ed25519.SeedSize))))})
	wantErrorWith(t, err, "choose viewer, operator or owner")

	// A viewer who is also a zone editor has both rights. After losing the viewer role, only the zone remains.
	consoleWorks := mesh.openConsole(mesh.newLogin(), ssoViewer)
	if s := viewer.sessions(); len(s) != 3 || len(s[1].Zones) != 1 || !consoleWorks() {
		t.Errorf("a viewer who edits a zone lists the sessions %v; want 3 sessions, one zone for the viewer, and a working console",
			s)
	}

	mesh.SetConsoleRoles(roles)
	viewer.isOnlyEditorOf("shop")
	if consoleWorks() {
		t.Error("the console still accepts a user who lost the viewer role, want it refused")
	}
	_, err = mesh.newLogin().Confirm(ctx, mesh.home.Console("/"), ssoViewer)
	wantErrorWith(t, err, "403", "Zone editors cannot use the console", "the zone shop", "iapmesh admin login")

	mesh.SetConsoleRoles(roles + ", mfa: 1h")
	editor.hasEnded("requires MFA")
	mesh.ProviderStepUp(idp.Ignore)
	wantErrorWith(t, errorOfLogin(mesh.newLogin().Person(ctx, person)), "did not confirm that you completed MFA")
	mesh.SetConsoleRoles(roles)

	scenario.AwaitEmptyOutbox(mesh.Mesh, mesh.home)
	mesh.deactivate(mesh.home, ssoViewer)
	viewer.hasEnded("it was revoked")

	mesh.setZoneEditors("shop")
	editor.isOnlyEditorOf("wiki")
	wantErrorWith(t, job.read(), "the editors of the Zone")
	mesh.refuses(mesh.token(), "must have a role")

	mesh.Block(editor.Name)
	wantErrorWith(t, editor.read(), "the account is blocked", "lift the block")

	checkEditorInManyGroups(t, mesh.ssoMesh)
}

// checkEditorInManyGroups checks the login of an editor who is in many groups, at an identity provider
// whose groups have no console role.
func checkEditorInManyGroups(t *testing.T, mesh *ssoMesh) {
	provider := startManyGroupsProvider(t, mesh.Mesh, ssoOwner)
	must.Do(t, provider.AllowRedirect(mesh.home.Console("/.iapmesh/callback")))
	login := func() (*profile.Profile, error) {
		l := mesh.newLogin()
		query := url.Values{"provider": {"big"}, "rd": {must.Get(url.Parse(l.URL())).RequestURI()}}
		page, err := l.Confirm(t.Context(), l.At.Console("/sign-in?"+query.Encode()), ssoOwner)
		if err != nil {
			return nil, err
		}

		_, code, _ := strings.Cut(page, `<code id="copy">`)
		code, _, _ = strings.Cut(code, "<")
		return l.Redeem(t.Context(), url.Values{"code": {code}})
	}

	var short, long []string
	for i := range 40 {
		short = append(short, fmt.Sprint("big/team-", i), fmt.Sprintf("big/strangers-%0100d", i))
		long = append(long, fmt.Sprintf("big/other-%0100d", i))
	}
	mesh.setZoneEditors("shop", short...)
	mesh.use(login()).isOnlyEditorOf("shop")

	mesh.setZoneEditors("shop", long...)
	wantErrorWith(t, errorOfLogin(login()), "You are in too many groups", "40 of your groups")

	// An owner can always sign in, however many of the owner's groups are zone editors.
	mesh.SetConsoleRoles("command_line: true, owners: [big/team-0]")
	must.Do(t, mesh.use(login()).write())
}
