package login_test

import (
	"fmt"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/dev/idp"
	"github.com/iapmesh/iapmesh/dev/mdm"
	"github.com/iapmesh/iapmesh/node/signin/login"
	"github.com/iapmesh/iapmesh/node/signin/session"
	"github.com/iapmesh/iapmesh/testkit/must"
)

func TestConfiguredACRValueCountsAsMFA(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	e, u := mesh.startScriptedProvider(), mesh.user()
	class, asked := "loa-4", ""
	e.claims = func(c map[string]any) { c["acr"], c["amr"], c["auth_time"] = class, "pwd", mesh.now().Unix() }
	u.onRedirect = func(to *url.URL) error {
		asked += to.Query().Get("acr_values")
		return nil
	}
	mesh.expectPage(u.get(mesh.stepUpURL("mfa")), http.StatusForbidden, "completed MFA")

	mesh.config.Providers["dev"].MFAACR = []string{"loa-5", "loa-4"}
	mesh.expectSignedIn(u.get(mesh.stepUpURL("mfa")))
	if asked != "loa-5 loa-4" {
		t.Errorf("acr_values sent to the provider = %q, want \"loa-5 loa-4\"", asked)
	}

	class = "loa-2"
	mesh.expectPage(u.get(mesh.stepUpURL("mfa")), http.StatusForbidden, "completed MFA")
}

func TestCarriedOverACRDoesNotRenewMFA(t *testing.T) {
	t.Parallel()
	// The key is the age of auth_time in a second ID token, which has no acr claim. Zero means that it has no
	// auth_time either.
	for age, want := range map[time.Duration]bool{time.Hour: true, time.Second: false, 0: false} {
		mesh := newTestMesh(t)
		e, u := mesh.startScriptedProvider(), mesh.user()
		mesh.config.Providers["dev"].MFAACR = []string{"loa-4"}
		go func() { _ = mesh.regions["eu"].login.Run(t.Context()) }()

		hasMFA := func(class string, age time.Duration) bool {
			e.claims = func(c map[string]any) {
				c["acr"], c["amr"] = class, "pwd"
				if age != 0 {
					c["auth_time"] = mesh.now().Add(-age).Unix()
				}
			}
			u.setCookie(mesh.url("eu", "auth", "/"), session.CookieName, "")
			u.setCookie(mesh.url("eu", "billing", "/"), session.CookieName, "")
			mesh.expectSignedIn(u.get(mesh.url("eu", "billing", "/")))
			return slices.Contains((<-mesh.leader.kept).Identity.Amr, "mfa")
		}
		if !hasMFA("loa-4", time.Hour) || hasMFA("", age) != want {
			t.Errorf("want MFA after the first sign-in, and after a second one with auth_time %s ago, want MFA = %t",
				age, want)
		}
	}
}

func TestSilentSignInWithoutAuthTimeDoesNotExtendMFA(t *testing.T) {
	t.Parallel()
	for class, wantMFA := range map[string]bool{"loa-4": true, "loa-2": false} {
		mesh := newTestMesh(t)
		e, u := mesh.startScriptedProvider(), mesh.user()
		mesh.config.Providers["dev"].MFAACR = []string{"loa-4"}
		go func() { _ = mesh.regions["eu"].login.Run(t.Context()) }()

		signIn := func(class string, methods ...string) (hasMFA bool, at time.Time) {
			e.claims = func(c map[string]any) { c["acr"], c["amr"], c["iat"] = class, methods, mesh.now().Unix() }
			u.setCookie(mesh.url("eu", "auth", "/"), session.CookieName, "")
			u.setCookie(mesh.url("eu", "billing", "/"), session.CookieName, "")
			mesh.expectSignedIn(u.get(mesh.url("eu", "billing", "/")))
			who := (<-mesh.leader.kept).Identity
			return slices.Contains(who.Amr, "mfa"), who.AuthTime.AsTime()
		}

		_, first := signIn("loa-4", "pwd", "otp")
		mesh.clock.Add(30)
		if hasMFA, at := signIn(class); hasMFA != wantMFA || !at.Equal(first) {
			t.Errorf("after a silent sign-in with acr %s: MFA = %t as of %s, want %t as of %s",
				class, hasMFA, at, wantMFA, first)
		}
	}
}

func TestConfiguredSAMLAuthnContextCountsAsMFA(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t)
	p, u := mesh.samlProvider("\nmfa_acr: ['urn:example:otp']"), mesh.user()
	p.onlyForms.Store(true)
	p.setStepUp(idp.Deliver)
	p.leaderListens()

	page := u.form(u.get(mesh.url("eu", "billing.shop", "/.iapmesh/sign_in?rd=/&step_up=mfa")), nil)
	page = u.form(page, map[string]string{"user": "ana", "password": samlPassword})
	mesh.expectSignedIn(u.form(page, nil))
	if who := (<-mesh.leader.kept).Identity; !slices.Contains(who.Amr, "mfa") {
		t.Errorf("identity = %v, want mfa among its authentication methods", who)
	}
}

func TestForbidPolicyRequiringDeviceTriggersDeviceCheck(t *testing.T) {
	t.Parallel()
	const device = `unless { context.session.devices.contains("laptops") }`
	mesh, ca := newTestMesh(t), must.Get(mdm.New("Laptops"))
	for conditions, want := range map[string]string{
		device: "/ /admin/x /administrator",
		`when { context.http.under.contains("/admin") } ` + device: "/admin/x",
		`when { principal in Group::"dev/finance" } ` + device:     "",
		`when { context.session.devices.contains("laptops") }`:     "",
	} {
		mesh.apply(strings.Replace(mesh.yaml(), "regions:", "device_url: https://device.localhost\nregions:", 1) +
			fmt.Sprintf("---\n{kind: DeviceAuthority, name: laptops, ca: %q}\n---\n{kind: Policy, name: p, cedar: %q}",
				ca.PEM(), `@id("p") forbid (principal, action, resource == Route::"billing") `+conditions+";"))

		var checked []string
		for _, path := range []string{"/", "/admin/x", "/administrator"} {
			u := mesh.user()
			u.stopAt(login.PathDevice)
			if strings.Contains(u.get(mesh.url("eu", "billing", path)).Header.Get("Location"), login.PathDevice) {
				checked = append(checked, path)
			}
		}
		if got := strings.Join(checked, " "); got != want {
			t.Errorf("forbid policy with %s: paths with a device check = %q, want %q", conditions, got, want)
		}
	}
}
