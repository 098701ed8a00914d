package control_test

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/feature"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/keyring/seal"
	"github.com/iapmesh/iapmesh/node/control"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
	"github.com/iapmesh/iapmesh/node/state/sshca"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

// sshFixture is a mesh for tests of SSH CAs. After withRoutes, it has the routes "build" in us-east and
// "home" in eu-west.
type sshFixture struct {
	*regionFixture
	ssh iapmeshv1.SSHServiceServer
}

func (w *sshFixture) RegisterService(desc *grpc.ServiceDesc, server any) {
	if desc == &iapmeshv1.SSHService_ServiceDesc {
		w.ssh = server.(iapmeshv1.SSHServiceServer)
	}
}

func startSSH(t *testing.T) *sshFixture {
	t.Helper()
	w := &sshFixture{regionFixture: startRegions(t)}
	w.Register(w, control.Local{})
	return w
}

// allNodesReport makes every trusted node report the current revision and support for all features.
func (w *sshFixture) allNodesReport() {
	v := w.view()
	for _, n := range v.Keyring.TrustedNodes() {
		w.Reports.Set(n.ID,
			&iapmeshv1.NodeReport{Revision: state.RevisionProto(v.Revision), Features: feature.All().Names()})
	}
}

// pass advances the clock by d while all nodes keep reporting support for all features.
func (w *sshFixture) pass(d time.Duration) {
	for ; d > 0; d -= keyring.ExpireAfter / 2 {
		w.clock.advance(min(d, keyring.ExpireAfter/2))
		w.allNodesReport()
	}
}

func (w *sshFixture) applyRoute(name, region string) error {
	return errOf2(w.Apply(w.t.Context(), "admin/ana", apply(w.t, fmt.Sprintf(`
kind: Route
name: %s
hosts: [%[1]s.ssh.test]
upstreams:
  - url: ssh://127.0.0.1:9
    region: %q
    host_key: ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA
ssh: {accounts: [deploy]}
identity_providers: [corp]
allow: [{groups: [corp/eng]}]
---
kind: IdentityProvider
name: corp
oidc: {issuer: "https://127.0.0.1:9", client_id: mesh, client_secret: {secret: corp}}
`, name, region))))
}

func (w *sshFixture) withRoutes() *sshFixture {
	w.t.Helper()
	w.settings("")
	must.Do(w.t, w.applyRoute("build", "us-east"))
	must.Do(w.t, w.applyRoute("home", "eu-west"))
	w.ca("build")
	w.ca("home")
	return w
}

func (w *sshFixture) ca(route string) *iapmeshv1.GetSSHCAResponse {
	w.t.Helper()
	resp, err := w.ssh.GetSSHCA(w.t.Context(), &iapmeshv1.GetSSHCARequest{Route: route})
	must.Do(w.t, err)
	return resp
}

func (w *sshFixture) trustedCAFile(route string) string {
	w.t.Helper()
	return w.ca(route).TrustedUserCaKeys
}

func (w *sshFixture) route(name string) *resource.Route {
	routes := w.view().Config.Routes
	return routes[slices.IndexFunc(routes, func(r *resource.Route) bool { return r.Name == name })]
}

func sshKeysOf(j *joiner) sshca.Keys {
	return sshca.Keys{Node: j.id(), Secrets: seal.Member{Node: j.id(), Key: j.sealing}}
}

// signer returns the public key of the CA with which a proxy signs certificates for the route "build".
func (w *sshFixture) signer(j *joiner) string {
	w.t.Helper()
	ca, err := sshKeysOf(j).CA(w.view(), w.route("build"))
	must.Do(w.t, err)
	return sshca.Line(ca.PublicKey())
}

func (w *sshFixture) rotateCA(region string, force bool) *iapmeshv1.RotateSSHCAResponse {
	w.t.Helper()
	resp, err := w.ssh.RotateSSHCA(txn.WithCaller(w.t.Context(), "admin/ana"),
		&iapmeshv1.RotateSSHCARequest{Region: region, Force: force})
	must.Do(w.t, err)
	return resp
}

func (w *sshFixture) sshWarnings() (text string) {
	for _, warning := range w.Warnings(w.t.Context(), w.view()) {
		if warning.Kind == iapmeshv1.WarningKind_WARNING_KIND_SSH_CA {
			text += warning.Text + "\n"
		}
	}
	return text
}

func TestSSHKeysAreCreatedWithFirstSSHRoute(t *testing.T) {
	t.Parallel()
	w := startSSH(t)
	w.settings("")
	eu := w.proxyIn("eu-west", "eu-1")
	w.settled()
	if _, err := sshKeysOf(eu).HostKey(w.view()); err == nil {
		t.Fatal("HostKey succeeded without an SSH route, want an error")
	}

	wantKind(t, "rotate", errOf2(w.ssh.RotateSSHCA(t.Context(), &iapmeshv1.RotateSSHCARequest{})),
		fault.NotFound, "no SSH CA")
	wantKind(t, "get", errOf2(w.ssh.GetSSHCA(t.Context(), &iapmeshv1.GetSSHCARequest{Route: "build"})),
		fault.NotFound, "no route")

	// The trusted CA file can be fetched before the region has a proxy.
	selects := func(routes string) keyring.ProvisioningSecret {
		return w.issue(func(r *iapmeshv1.IssueKeyRequest) { r.RouteSelector, r.Regions = routes, []string{"us-east"} })
	}
	narrow := selects("build")
	selects("other")
	first := w.withRoutes().ca("build")
	if len(first.Keys) != 2 || !strings.Contains(strings.Join(first.Warnings, ""), "us-east has no proxy") {
		t.Errorf("GetSSHCA before any proxy = %v, want two keys and a warning that us-east has no proxy", first)
	}

	wantKind(t, "another region signs", errOf2(sshKeysOf(eu).CA(w.view(), w.route("build"))),
		fault.Unavailable, "has no proxy")
	us, only := w.proxyIn("us-east", "us-1"), newJoiner(t, narrow, "us-2", "us-east")
	only.body.Features = feature.All().Names()
	must.Do(t, errOf2(w.Provision.Join(t.Context(), only.attempt())))
	for _, j := range []*joiner{us, only} {
		if key := w.signer(j); !strings.Contains(first.TrustedUserCaKeys, key) || strings.Contains(w.trustedCAFile("home"), key) {
			t.Errorf("%s signs with %s, want that key in the file for build (%q) and not in the file for home (%q)",
				j.body.Name, key, first.TrustedUserCaKeys, w.trustedCAFile("home"))
		}
	}
	if w.trustedCAFile("build") != first.TrustedUserCaKeys || w.signer(us) == w.signer(only) || w.sshWarnings() != "" {
		t.Errorf("after the joins: CA file = %q, warnings = %q; want the file unchanged, no warnings, and a separate CA per selector",
			w.trustedCAFile("build"), w.sshWarnings())
	}

	// The host key must also be readable without the proxies' group, which a private proxy does not receive.
	own := w.view().Keyring.Contents
	group := keyring.AssertionGroup("us-east", "build")
	own.Groups = map[string]*keyring.RecipientGroup{group: own.Groups[group]}
	for j, v := range map[*joiner]*state.View{eu: w.view(), only: {Keyring: &keyring.Snapshot{Contents: own}}} {
		if key, err := sshKeysOf(j).HostKey(v); err != nil || sshca.Line(key.PublicKey()) != first.HostKey {
			t.Errorf("%s does not have the mesh's host key (error %v)", j.body.Name, err)
		}
	}

	w.pass(time.Hour)
	selects("b*")
	if len(w.ca("build").Keys) != 3 || !strings.Contains(w.sshWarnings(), "servers behind build need") {
		t.Errorf("after adding a selector: CA file = %q, warnings = %q; want three keys and a warning to update the servers",
			w.trustedCAFile("build"), w.sshWarnings())
	}

	must.Do(t, w.applyRoute("any", ""))
	if all := w.ca("any"); !strings.Contains(all.TrustedUserCaKeys, w.trustedCAFile("home")) ||
		!strings.Contains(all.TrustedUserCaKeys, w.signer(us)) || len(all.Warnings) != 1 {
		t.Errorf("GetSSHCA for a route without a region = %v, want the CAs of both regions and one warning", all)
	}

	// A private proxy serves only the upstreams that name its region, whatever its selector covers.
	trusted := w.trustedCAFile("any")
	plant := newJoiner(t, w.issue(func(r *iapmeshv1.IssueKeyRequest) {
		r.Private, r.Grants, r.Regions, r.RouteSelector = true, nil, []string{"plant"}, "*"
	}), "plant-1", "plant")
	plant.body.Features = feature.All().Names()
	must.Do(t, errOf2(w.Provision.Join(t.Context(), plant.attempt())))

	must.Do(t, w.applyRoute("press", "plant"))
	press := w.trustedCAFile("press")
	if ca, err := sshKeysOf(plant).CA(w.view(), w.route("press")); err != nil ||
		!strings.Contains(press, sshca.Line(ca.PublicKey())) || w.trustedCAFile("any") != trusted {
		t.Errorf("route in a private region: error %v, its CA file %q, file of the route without a region %q; want the private proxy's CA only in the first",
			err, press, w.trustedCAFile("any"))
	}
}

func TestSSHCARotationSwitchesSignerAfterOverlapPeriod(t *testing.T) {
	t.Parallel()
	w := startSSH(t)
	us, leaving := w.proxyIn("us-east", "us-1"), w.proxyIn("us-east", "us-2")
	before, home, old := w.withRoutes().ca("build"), w.trustedCAFile("home"), w.signer(us)

	must.Do(t, errOf3(w.Secrets.RotateSigningKeys(t.Context(), "admin/ana",
		&iapmeshv1.RotateSigningKeysRequest{Force: true})))
	w.pass(48 * time.Hour)
	if w.settled(); w.trustedCAFile("build") != before.TrustedUserCaKeys {
		t.Fatal("RotateSigningKeys changed the SSH CA, want it unchanged")
	}

	next := w.rotateCA("us-east", false)
	if again := w.rotateCA("us-east", false); again.Keys[0].Kid != next.Keys[0].Kid ||
		!slices.Equal(next.Routes, []string{"build"}) || len(w.ca("build").Keys) != 2 {
		t.Fatalf("RotateSSHCA = %v, and repeated = %v; want the same next CA both times, for route build only", next, again)
	}

	both := w.trustedCAFile("build")
	must.Do(t, errOf2(w.Provision.Leave(t.Context(), leaving.id())))
	w.pass(keyring.SSHOverlap - time.Minute)
	if w.settled(); w.signer(us) != old || w.trustedCAFile("build") != both || !strings.Contains(w.sshWarnings(), "starts signing at") {
		t.Fatalf("during the overlap: CA file = %q, warnings = %q; want both CAs listed, the old one signing, and a warning with the switch time",
			w.trustedCAFile("build"), w.sshWarnings())
	}

	w.pass(time.Minute)
	waittest.Eventually(w.t, "the next CA signs", func() bool { w.allNodesReport(); return w.signer(us) != old })
	if w.trustedCAFile("build") != both || !strings.Contains(both, w.signer(us)) || w.sshWarnings() != "" {
		t.Errorf("after the overlap: CA file = %q, warnings = %q; want both CAs still listed and no warnings",
			w.trustedCAFile("build"), w.sshWarnings())
	}

	w.pass(2 * time.Hour)
	waittest.Eventually(w.t, "the old CA is destroyed",
		func() bool { return w.view().Keyring.Secrets[usGroup+"/"+before.Keys[0].Kid] == nil })
	if strings.Contains(w.trustedCAFile("build"), old) || w.trustedCAFile("home") != home {
		t.Errorf("final CA files: build %q, home %q; want the old CA removed from build, and home unchanged",
			w.trustedCAFile("build"), w.trustedCAFile("home"))
	}

	// Only the CA of eu-west is old enough for the schedule. --force then activates that next CA, which the
	// servers may already trust.
	w.settings("ssh_ca_rotation: 48h")
	waittest.Eventually(w.t, "the schedule has created a next CA for eu-west", func() bool { return len(w.ca("home").Keys) == 2 })
	both, old = w.trustedCAFile("home"), w.signer(us)
	if len(w.ca("build").Keys) != 1 {
		t.Error("the schedule rotated a CA that is only two hours old")
	}

	w.rotateCA("", true)
	if now := w.ca("home"); len(now.Keys) != 1 || now.TrustedUserCaKeys == home ||
		!strings.Contains(both, now.TrustedUserCaKeys) || now.HostKey != before.HostKey {
		t.Errorf("CA of home after --force = %v, want only the prepared CA and an unchanged host key", now)
	}
	if file := w.trustedCAFile("build"); strings.Contains(file, old) || !strings.Contains(file, w.signer(us)) {
		t.Errorf("CA file of build after --force = %q, want the old CA replaced by a new one", file)
	}
	if n := len(w.auditLog.with(audit.KindRevocation, "action", "revoke.signing_key")); n != 2 {
		t.Errorf("revoke.signing_key audit records = %d, want 2 so that a restore keeps the old CAs revoked", n)
	}
}

func TestRevokingProxyReplacesItsSSHCA(t *testing.T) {
	t.Parallel()
	for name, first := range map[string]func(*sshFixture, *joiner) error{
		"active": nil,
		"left": func(w *sshFixture, j *joiner) error {
			w.leaves(j)
			w.outlastDeparture(j)
			return nil
		},
		"quarantined": func(w *sshFixture, j *joiner) error {
			return errOf2(w.Provision.QuarantineNode(txn.WithCaller(w.t.Context(), "admin/ana"),
				&iapmeshv1.QuarantineNodeRequest{Node: j.id(), Reason: "in doubt"}))
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			w := startSSH(t)
			us, stolen := w.proxyIn("us-east", "us-1"), w.proxyIn("us-east", "us-2")
			before, home := w.withRoutes().ca("build"), w.trustedCAFile("home")
			if first != nil {
				must.Do(t, first(w, stolen))
				if w.settled(); w.opens(stolen, usGroup) || w.trustedCAFile("build") != before.TrustedUserCaKeys {
					t.Fatal("before the revocation, want the proxy out of its recipient group and the CA file unchanged")
				}
				w.pass(time.Minute)
			}

			old, next := w.signer(us), w.rotateCA("us-east", false).Keys[0].Kid
			snapshot := w.view().Keyring.Contents
			blast, err := w.blastRadius("us-2")
			must.Do(t, err)
			revoked, err := w.revocations.Revoke(t.Context(),
				&iapmeshv1.RevokeRequest{Target: iapmeshv1.RevokeTarget_REVOKE_TARGET_NODE, Value: "us-2"})
			must.Do(t, err)
			if !slices.Equal(revoked.SshRoutes, []string{"build"}) || !slices.Equal(blast.SshRoutes, revoked.SshRoutes) {
				t.Errorf("affected SSH routes = %v, and %v in the dry run; want [build] in both",
					revoked.SshRoutes, blast.SshRoutes)
			}

			now := w.ca("build")
			if len(now.Keys) != 1 || w.signer(us) == old || !strings.Contains(now.TrustedUserCaKeys, w.signer(us)) {
				t.Fatalf("CA file after the revocation = %q, want a single new CA", now.TrustedUserCaKeys)
			}
			// Servers may already trust the next CA, so it is kept if the revoked proxy never had access to it.
			if kept := now.Keys[0].Kid == next; kept != (first != nil) {
				t.Errorf("next CA kept = %t, want it kept only if the proxy lost access before the CA was created", kept)
			}
			if w.trustedCAFile("home") != home || now.HostKey != before.HostKey ||
				!strings.Contains(w.sshWarnings(), "servers behind build need") {
				t.Errorf("warnings = %q, want one about route build, with the host key and the other region's CA file unchanged",
					w.sshWarnings())
			}

			// A mesh that is restored from an older snapshot must revoke the CA if it learns of the revocation of
			// either the node or the CA.
			kid := before.Keys[0].Kid
			plan := keyring.PlanRestore(keyring.RestoreFacts{Snapshot: &snapshot, Restoration: &keyring.Restoration{},
				Denials: []keyring.Denial{{Kind: keyring.DenyNode, Value: stolen.id()}}, Now: w.clock.now()})
			if plan.SigningKeys[kid].Verifies() || !plan.SigningKeys[w.ca("home").Keys[0].Kid].Verifies() {
				t.Error("the restore plan trusts the stolen CA or revokes another region's CA, want only the stolen CA revoked")
			}
			waittest.Eventually(w.t, "the audit log records the CA's revocation",
				func() bool { return len(w.auditLog.with(audit.KindRevocation, "value", kid)) == 1 })
		})
	}
}

func TestRevokingControlNodeReplacesAllSSHCAs(t *testing.T) {
	t.Parallel()
	w := startSSH(t).withRoutes()
	stolen := w.joinedUpgraded("ctl-2", iapmeshv1.Role_ROLE_CONTROL)
	w.joinedUpgraded("ctl-3", iapmeshv1.Role_ROLE_CONTROL)
	w.settled()
	build, home := w.trustedCAFile("build"), w.trustedCAFile("home")

	revoked, err := w.revocations.Revoke(t.Context(),
		&iapmeshv1.RevokeRequest{Target: iapmeshv1.RevokeTarget_REVOKE_TARGET_NODE, Value: stolen.id()})
	must.Do(t, err)
	if now := w.trustedCAFile("build") + w.trustedCAFile("home"); strings.Contains(now, build) || strings.Contains(now, home) ||
		!slices.Equal(revoked.SshRoutes, []string{"build", "home"}) {
		t.Errorf("CA files = %q, affected routes = %v; want new CAs for both build and home", now, revoked.SshRoutes)
	}
}

func TestRestoreKeepsCurrentSSHCA(t *testing.T) {
	t.Parallel()
	w := startSSH(t)
	us := w.proxyIn("us-east", "us-1")
	snapshot := w.withRoutes().saved()
	w.rotateCA("us-east", true)
	file, home := w.trustedCAFile("build"), w.trustedCAFile("home")

	must.Do(t, errOf3(w.Restores.Restore(t.Context(), "admin/ana", w.signed(snapshot))))
	w.settled() // the restore has quarantined all proxies at this point
	w.confirm()
	w.settled()

	if w.trustedCAFile("build") != file || w.trustedCAFile("home") != home || !strings.Contains(file, w.signer(us)) {
		t.Errorf("CA files after the restore: build %q, home %q; want both unchanged", w.trustedCAFile("build"), w.trustedCAFile("home"))
	}
}
