package integration_test

import (
	"crypto/ed25519"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"fmt"
	"net/http"
	"net/http/httptest"
	"net/url"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/dev/idp"
	"github.com/iapmesh/iapmesh/dev/mdm"
	"github.com/iapmesh/iapmesh/internal/rpc"
	"github.com/iapmesh/iapmesh/keyring"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/adminlogin"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
	"github.com/iapmesh/iapmesh/testkit/platformtest"
)

func TestAdminLoginCodeWorksOnlyForTheRequestingKey(t *testing.T) {
	t.Parallel()
	mesh, ctx := startSSOMesh(t, "eu-west"), t.Context()
	own, other := mesh.newLogin(), mesh.newLogin()
	code := url.Values{"code": {must.Get(own.Code(ctx, ssoOwner))}}

	if sessions := mesh.storedAdmin().sessions(); len(sessions) > 0 {
		t.Errorf("sessions after confirming a login but before redeeming its code = %v, want none", sessions)
	}
	wantErrorWith(t, errorOfLogin(other.Redeem(ctx, code)), "belongs to another login")

	first, retry := mesh.use(own.Redeem(ctx, code)), mesh.use(own.Redeem(ctx, code))
	if sessions := retry.sessions(); len(sessions) != 1 {
		t.Errorf("sessions after redeeming the same code twice = %v, want exactly one", sessions)
	}

	first.revoke(iapmeshv1.RevokeTarget_REVOKE_TARGET_SESSION, first.Session.ID, false)
	wantErrorWith(t, errorOfLogin(own.Redeem(ctx, code)), "it was revoked")

	code = url.Values{"code": {must.Get(other.Code(ctx, ssoOwner))}}
	mesh.Block(first.Name)
	wantErrorWith(t, errorOfLogin(other.Redeem(ctx, code)), "the account is blocked")
	mesh.Drift(3 * time.Minute)
	wantErrorWith(t, errorOfLogin(other.Redeem(ctx, code)), "the code has expired")
}

// confirmToLoopback confirms a login in the browser, and returns the form that a CLI listening on a
// loopback port would receive.
func confirmToLoopback(t *testing.T, l *adminlogin.Login) (url.Values, error) {
	t.Helper()
	cli := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		fmt.Fprint(w, url.Values{"code": {r.URL.Query().Get("code")}, "proof": {r.PostFormValue("proof")}}.Encode())
	}))
	defer cli.Close()

	port := must.Get(url.Parse(cli.URL)).Port()
	page, err := l.Confirm(t.Context(), l.URL()+"&state=0123456789abcdef&port="+port, ssoOwner)
	if err != nil {
		return nil, err
	}
	return url.ParseQuery(page)
}

func TestAdminLoginSendsCodeOnlyToLoopback(t *testing.T) {
	t.Parallel()
	mesh, ctx := startSSOMesh(t, "eu-west"), t.Context()
	l := mesh.newLogin()

	for _, port := range []string{"", "80", "65536", "04000", "+4000", "4000@other.localhost", "4000/x"} {
		_, err := l.Confirm(ctx, l.URL()+"&state=0123456789abcdef&port="+url.QueryEscape(port), ssoOwner)
		wantErrorWith(t, err, "This link is not valid")
	}

	form := must.Get(confirmToLoopback(t, l))
	wantErrorWith(t, errorOfLogin(l.Redeem(ctx, url.Values{"code": form["code"]})), "belongs to another login")
	must.Do(t, mesh.use(l.Redeem(ctx, form)).write())
}

func TestAdminLoginRejectsCookiesAndProxyCredentials(t *testing.T) {
	t.Parallel()
	mesh, ctx := startSSOMesh(t, "eu-west"), t.Context()
	victim, thief := mesh.newLogin(), mesh.newLogin()
	mesh.openConsole(victim, ssoOwner)

	console := mesh.home.Console("/")
	cookie, _ := victim.Browser.Cookie(console, "__Host-iapmesh_console")
	for _, name := range []string{cookie.Name, "__Host-iapmesh_console_cli"} {
		thief.Browser.Client.Jar.SetCookies(must.Get(url.Parse(console)),
			[]*http.Cookie{{Name: name, Value: cookie.Value, Path: "/", Secure: true}})
	}
	if at := must.Get(thief.Browser.Get(ctx, thief.URL())).Request.URL; at.Hostname() == nodetest.ConsoleHost {
		t.Errorf("with a console cookie, the login ends at %s, want a redirect to the identity provider", at)
	}
	wantErrorWith(t, errorOfLogin(thief.Redeem(ctx, url.Values{"code": {cookie.Value}})), "the code is not valid")

	proxy := mesh.AddNode("edge", "proxy")
	application := proxy.URL(nodetest.EchoHost, "/")
	must.Get(victim.Browser.SignIn(ctx, application, ssoOwner, mesh.Password(ssoOwner)))
	tokens := victim.Browser.Client.Jar.Cookies(must.Get(url.Parse(application)))
	if len(tokens) == 0 {
		t.Fatal("the proxy set no cookie after sign-in, want a session cookie")
	}
	for _, token := range tokens {
		wantErrorWith(t, errorOfLogin(thief.Redeem(ctx, url.Values{"code": {token.Value}})), "the code is not valid")
	}

	link := must.Get(stolenLink(ctx, proxy.DataDir()))
	defer link.Close()
	soon := timestamppb.New(mesh.Now().Add(time.Minute))
	_, err := iapmeshv1.NewAdminSessionServiceClient(rpc.Conn(link.CallConn)).BeginAdminSession(ctx,
		&iapmeshv1.BeginAdminSessionRequest{
			Csr: must.Get(keyring.NewCSR(ed25519.NewKeyFromSeed(make([]byte, ed25519.SeedSize)))),
			Session: &iapmeshv1.AdminSession{Subject: "dev/x", Groups: []string{"dev/engineering"},
				ExpiresAt: soon, ProofDigest: []byte{1}, ProofExpiresAt: soon},
		})
	wantErrorWith(t, err, "is not a control node")

	_, err = iapmeshv1.NewClusterServiceClient(rpc.Conn(link.CallConn)).GetStatus(ctx,
		&iapmeshv1.GetStatusRequest{AnyNode: true})
	wantErrorWith(t, err, "is not a control node")
}

func TestAdminLoginAndConsoleRequireMFAAndACR(t *testing.T) {
	t.Parallel()
	for _, tc := range []struct{ setting, ended, refused string }{
		{"mfa: 10m", "requires MFA", "did not confirm that you completed MFA"},
		{"acr: [phr]", "requires a different sign-in method", "did not confirm that you used the sign-in method"},
	} {
		t.Run(tc.setting, func(t *testing.T) {
			t.Parallel()
			mesh := startSSOMesh(t, "eu-west")
			weak, weakConsoleWorks := mesh.login(ssoOwner), mesh.openConsole(mesh.newLogin(), ssoOwner)

			mesh.SetConsoleRoles(ssoRoles + ", " + tc.setting)
			weak.hasEnded(tc.ended)

			mesh.ProviderStepUp(idp.Ignore)
			wantErrorWith(t, errorOfLogin(mesh.newLogin().Person(t.Context(), ssoOwner)), tc.refused)
			if weakConsoleWorks() || mesh.openConsole(mesh.newLogin(), ssoOwner)() {
				t.Error("the console accepts a password-only sign-in, want it refused")
			}

			mesh.ProviderStepUp(idp.Deliver)
			must.Do(t, mesh.login(ssoOwner).write())
			if !mesh.openConsole(mesh.newLogin(), ssoOwner)() {
				t.Error("the console refuses a sign-in that meets its requirements")
			}
		})
	}
}

func TestAdminLoginCertificateExpiresWhenMFABecomesTooOld(t *testing.T) {
	t.Parallel()
	mesh := startSSOMesh(t, "eu-west")
	mesh.SetConsoleRoles(ssoRoles + ", mfa: 20m")
	owner := mesh.login(ssoOwner)

	s := owner.sessions()[0]
	if life := must.Get(owner.Credential()).Leaf.NotAfter.Sub(s.MfaAt.AsTime()); life != 20*time.Minute {
		t.Errorf("the certificate expires %v after the MFA, want 20m", life)
	}

	mesh.Drift(6 * time.Minute)
	must.Do(t, owner.read())
	mesh.SetConsoleRoles(ssoRoles + ", mfa: 5m")
	owner.hasEnded("it has expired")
}

func TestAdminLoginAndConsoleRequireDeviceCertificate(t *testing.T) {
	t.Parallel()
	mesh, ctx := startSSOMesh(t, "eu-west"), t.Context()
	laptops, phones, impostor := newMDM(t, "Laptops"), newMDM(t, "Phones"), newMDM(t, "Laptops")
	loginOnDevice := func(ca *mdm.CA) *adminlogin.Login {
		l := mesh.newLogin()
		certificate := must.Get(ca.Issue(x509.Certificate{Subject: pkix.Name{CommonName: "one"}}))
		l.Browser.Client.Transport.(*http.Transport).TLSClientConfig.GetClientCertificate =
			func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return &certificate, nil }
		return l
	}

	mesh.setZoneEditors("shop", "email:dev/mallory@example.com")
	editor := mesh.login("mallory@example.com")
	laptop, withoutDevice := loginOnDevice(laptops), mesh.login(ssoOwner)
	mesh.openConsole(laptop, ssoOwner) // leaves an open connection that has no client certificate

	mesh.Apply(fmt.Sprintf(`{kind: DeviceAuthority, name: laptops, ca: %q}
---
{kind: DeviceAuthority, name: phones, ca: %q}
---
{kind: Settings, name: mesh, issuer: 'https://%[3]s', sign_in_host: %[3]s, device_url: 'https://%s',
  console: {hosts: [%s], devices: [laptops], %s}}`,
		laptops.PEM(), phones.PEM(), nodetest.SignInHost, nodetest.DeviceHost, nodetest.ConsoleHost, ssoRoles))
	withoutDevice.hasEnded("requires a managed device")
	editor.hasEnded("requires a managed device")

	for l, want := range map[*adminlogin.Login]string{mesh.newLogin(): "This is not a managed device",
		loginOnDevice(phones): "certificate is not valid", loginOnDevice(impostor): "certificate is not valid"} {
		_, err := confirmToLoopback(t, l)
		wantErrorWith(t, err, want)
		if mesh.openConsole(l, ssoOwner)() {
			t.Errorf("the console accepts a browser without an approved device certificate, want it refused with %q", want)
		}
	}
	wantErrorWith(t, errorOfLogin(loginOnDevice(laptops).Person(ctx, ssoOwner)), "without --no-browser")

	owner := mesh.use(laptop.Redeem(ctx, must.Get(confirmToLoopback(t, laptop))))
	awaitEnd, consoleWorks := owner.watch(), mesh.openConsole(laptop, ssoOwner)
	if !consoleWorks() {
		t.Error("the console refuses a managed device, want it accepted")
	}

	for path, want := range map[string]string{
		"/devices?user=" + ssoOwner:         "1 session", // the CLI's session
		"/devices?user=" + ssoViewer:        "has 0 devices",
		"/devices/block?device=laptops/ONE": "Block your own device",
	} {
		mesh.Eventually(path+" says "+want, func() bool {
			page := must.Get(laptop.Browser.Client.Get(laptop.At.Console(path)))
			defer page.Body.Close()
			return strings.Contains(readPage(page).text, want)
		})
	}

	resp := mesh.storedAdmin().revoke(iapmeshv1.RevokeTarget_REVOKE_TARGET_DEVICE, "laptops/one", true)
	wantErrorWith(t, awaitEnd(), "its device was revoked")
	if consoleWorks() || resp.Ended.GetCount() != 1 {
		t.Errorf("after blocking the device: console works = %v, ended sessions = %v; want false and 1 session",
			consoleWorks(), resp.Ended)
	}
	_, err := confirmToLoopback(t, loginOnDevice(laptops))
	wantErrorWith(t, err, "This device is blocked")
}

// ciMesh is a mesh with two Services that sign in with a CI platform's tokens: "deploy", which is an owner
// and accepts the main branch, and "shop", which has no role.
type ciMesh struct {
	*ssoMesh
	platform *platformtest.Platform
	audience string
}

func startCIMesh(t *testing.T, regions ...string) *ciMesh {
	t.Helper()
	m := &ciMesh{ssoMesh: startSSOMesh(t, regions...), platform: platformtest.Start(t)}
	m.audience = "iapmesh:admin@" + m.Profile().TrustDomain

	m.applyService("deploy", "apply", "ref: main")
	m.applyService("shop", "other", "ref: [main, shop]")
	m.SetConsoleRoles("command_line: true, mfa: 1h, owners: [dev/engineering, service/apply], viewers: [service/plan]")
	return m
}

func (m *ciMesh) applyService(name, group, claims string) {
	m.t.Helper()
	m.Apply(fmt.Sprintf("{kind: Service, name: %s, groups: [%s], tokens: [{issuer: %q, ca: %q, claims: {%s}}]}",
		name, group, m.platform.URL, m.platform.CA, claims))
}

func (m *ciMesh) token() string {
	return m.platform.Pod(m.audience, m.Now(), platformtest.Claims{"ref": "main"})
}

func (m *ciMesh) job(token string) *ssoAdmin {
	m.t.Helper()
	return m.use(m.newLogin().Service(m.t.Context(), "deploy", token))
}

func (m *ciMesh) refuses(token, why string) {
	m.t.Helper()
	wantErrorWith(m.t, errorOfLogin(m.newLogin().Service(m.t.Context(), "deploy", token)), why)
}

func TestAdminLoginChecksServiceToken(t *testing.T) {
	t.Parallel()
	mesh := startCIMesh(t, "eu-west")
	generic := "its only audience must be " + mesh.audience
	with := func(claims platformtest.Claims) string { return mesh.platform.Pod(mesh.audience, mesh.Now(), claims) }

	mesh.refuses(with(platformtest.Claims{"ref": "feature"}), generic)
	if r := mesh.awaitAuditRecord("service/deploy", "admin.login", audit.Deny); !strings.Contains(r.Reason, `ref is "feature"`) {
		t.Errorf("reason in the audit record = %q, want it to name the mismatched claim ref", r.Reason)
	}

	mesh.refuses(with(platformtest.Claims{"ref": "main", "aud": "https://" + nodetest.EchoHost}), generic)
	mesh.refuses(with(platformtest.Claims{"ref": "main", "aud": []string{mesh.audience, "vault"}}), generic)
	mesh.refuses(with(platformtest.Claims{"ref": "main", "exp": mesh.Now().Add(-time.Hour).Unix()}), "has expired")
	mesh.refuses(platformtest.Start(t).Pod(mesh.audience, mesh.Now(),
		platformtest.Claims{"ref": "main", "iss": mesh.platform.URL}), generic)
	for _, name := range []string{"shop", "unknown"} {
		wantErrorWith(t, errorOfLogin(mesh.newLogin().Service(t.Context(), name, mesh.token())), generic)
	}

	l, token := mesh.newLogin(), mesh.token()
	for range 2 { // a retry with the same key is not a replay
		must.Do(t, mesh.use(l.Service(t.Context(), "deploy", token)).write())
	}
	mesh.refuses(token, "already been used")
	mesh.refuses(mesh.platform.Twin(token), "already been used")
	if r := mesh.awaitAuditRecord("service/deploy", "admin.login", audit.Allow); r.Detail["vouched_for"] != platformtest.Subject {
		t.Errorf("detail of the login's audit record = %v, want vouched_for to be the job's subject", r.Detail)
	}
}

func TestServiceAdminSessionFollowsRoleChangeAndEndsOnRevocation(t *testing.T) {
	t.Parallel()
	mesh := startCIMesh(t, "eu-west")
	job := mesh.job(mesh.token())

	mesh.applyService("deploy", "plan", "ref: main")
	wantErrorWith(t, job.write(), "service/deploy has the role viewer")
	mesh.applyService("deploy", "apply", "ref: [main, release]")
	job.hasEnded("token rule has changed")

	job, unused := mesh.job(mesh.token()), mesh.token()
	mesh.storedAdmin().revoke(iapmeshv1.RevokeTarget_REVOKE_TARGET_USER, "service/deploy", false)
	job.hasEnded("it was revoked")
	mesh.refuses(unused, "were revoked")

	mesh.Drift(2 * time.Minute)
	must.Do(t, mesh.job(mesh.token()).write())
}

func TestAdminSessionSurvivesLeaderChangeAndCARotation(t *testing.T) {
	t.Parallel()
	mesh := startCIMesh(t, "eu-west", "us-east", "ap-south")
	token := mesh.token()
	owner, job := mesh.login(ssoOwner), mesh.job(token)
	mesh.RotateAuthority()

	leader := mesh.Leader()
	mesh.home = otherThan(mesh.Mesh, leader)
	leader.Stop()
	must.Do(t, owner.write(), job.write())
	mesh.refuses(token, "already been used")
	must.Do(t, mesh.job(mesh.token()).write())
}

func TestRestoreInvalidatesAdminSessions(t *testing.T) {
	t.Parallel()
	for name, tc := range map[string]struct {
		restore       func(*ciMesh, nodetest.Snapshot)
		ended, replay string
	}{
		"in place": {func(m *ciMesh, s nodetest.Snapshot) { m.Restore(s) }, "the mesh was restored", "already been used"},
		"into a new store": {func(m *ciMesh, s nodetest.Snapshot) {
			m.home.Stop()
			m.home.Rebootstrap(s)
			m.home.Start()
		}, "no control node accepts the session", "before the mesh was restored"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			mesh := startCIMesh(t, "eu-west")
			before := mesh.login(ssoOwner)
			snapshot, token := mesh.Save("before"), mesh.token()
			after := mesh.job(token)
			mesh.Drift(2 * time.Second)

			tc.restore(mesh, snapshot)
			if name == "in place" {
				mesh.refuses(mesh.token(), `{"title":"the mesh was restored`)
			}
			mesh.Confirm()
			mesh.home.AwaitReady()

			before.hasEnded("")
			after.hasEnded(tc.ended)
			mesh.refuses(token, tc.replay)
			must.Do(t, mesh.job(mesh.token()).write())
		})
	}
}
