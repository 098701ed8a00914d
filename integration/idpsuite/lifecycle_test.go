// Package idpsuite_test tests a real node with each identity provider that the manual names. Start with
// runLifecycle, the scenario that every provider must pass. Most providers are simulated, and each profile
// names its sources. TestRealProviders runs the real ones.
package idpsuite_test

import (
	"fmt"
	"net/http"
	"net/url"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/testkit/nodetest"
	"github.com/iapmesh/iapmesh/testkit/tier"
)

func TestUserLifecycleFromSignInToOffboardingWorksWithSimulatedIdPs(t *testing.T) {
	t.Parallel()
	tier.LongWithoutRace(t)

	for _, p := range profiles() {
		t.Run(p.name, func(t *testing.T) {
			t.Parallel()
			mesh := nodetest.StartWithConsole(t, region)
			runLifecycle(t, mesh, newServer(t, mesh, p))
		})
	}
}

// runLifecycle follows an employee, Ana, from her first day to her last. Each step builds on the ones before.
func runLifecycle(t *testing.T, mesh *nodetest.Mesh, idp provider) {
	l := &lifecycle{company: &company{t: t, mesh: mesh}, traits: idp.traits(), idp: idp}

	l.setUp()
	l.firstSignIn()
	l.addGroupRule()
	l.addPhoneCLIAndConsole()
	l.renew()
	l.changeGroups()
	l.stepUp()
	l.signOutAtMesh()
	l.signOutAtProvider()
	l.revoke()
	l.blockAndUnblock()
	l.deleteAccount()
	l.offboardByEmail()

	checkManual(t, l.featureRow())
}

func (l *lifecycle) setUp() {
	l.setSAMLKey()
	l.apply(l.settings("dev/engineering"), l.idp.yaml(), l.route("any", "authenticated: true"),
		l.route("mail", "domains: [example.com]"))
	if strings.Contains(l.idp.yaml(), "\nsaml:") {
		l.awaitSAMLKey()
	}

	for _, warning := range l.applyAgain() {
		l.check(!strings.HasPrefix(warning, "IdentityProvider/"), "no warning, but got "+warning)
	}

	l.idp.addAccount("ana", "all", "staff")
	l.idp.addAccount("olga", "all", "staff") // Olga will offboard Ana
	l.idp.addAccount("bob", "all")
}

func (l *lifecycle) firstSignIn() {
	l.laptop = l.newBrowser("ana")
	l.expectLogins(1, func() {
		l.check(l.laptop.opens("any"), "Ana signs in")
		l.check(l.laptop.opens("mail") != l.unverifiedEmail, "a domain rule matches only a verified email")
	})

	l.subject = l.awaitSession(l.laptop).Subject
}

// addGroupRule gives the staff group access to an application and the console. If the provider has no
// groups, the rules list email addresses instead.
func (l *lifecycle) addGroupRule() {
	owners := fmt.Sprintf("%q", l.name+"/"+l.staff)
	rule := "groups: [" + owners + "]"
	if l.staff == "" {
		owners = fmt.Sprintf(`"email:%s/ana@example.com", "email:%[1]s/olga@example.com"`, l.name)
		rule = "emails: [ana@example.com]"
	}
	l.apply(l.settings(owners), l.route("staff", rule))

	l.expectLogins(0, func() { l.check(l.laptop.opens("staff"), "the rule applies to Ana's existing session") })

	bob := l.newBrowser("bob")
	l.check(bob.opens("any") && bob.isDenied("staff"), "Bob signs in, but the rule does not match")
	l.check(!bob.opensConsole() && bob.page.StatusCode == http.StatusForbidden, "the console refuses Bob")
}

func (l *lifecycle) addPhoneCLIAndConsole() {
	l.phone = l.newBrowser("ana")
	l.startWork(l.laptop, l.phone)

	// Without a refresh token, a sign-in gets CLI tokens for half of session.recheck. That time must count from
	// the CLI login, not from the browser's sign-in.
	l.workFor(recheck / 3)
	l.expectLogins(0, func() { l.cli = l.laptop.loginCLI() })
	l.workFor(recheck / 3)
	l.check(l.cli.works(), "a new CLI login gets its full lifetime")

	l.expectLogins(oneIf(l.noSession), func() { l.check(l.laptop.opensConsole(), "Ana opens the console") })
}

func (l *lifecycle) renew() {
	l.workFor(recheck + step)

	l.check(l.cli.works() == l.refreshes, "a CLI login outlasts session.recheck only with a refresh token")
	for _, u := range l.working {
		checked := l.awaitSession(u).CheckedAt.AsTime()
		l.check(l.mesh.Now().Sub(checked) < recheck, "the provider has confirmed each sign-in")
		l.check(u.opens("staff"), "renewals keep the groups")
	}
}

func (l *lifecycle) changeGroups() {
	if l.staff == "" {
		return
	}

	tunnel := l.laptop.connect("staff")
	l.idp.setGroups("ana", "all")
	l.workFor(recheck + step)

	if l.staleAnswers() {
		l.check(l.laptop.opens("staff"), "the provider's session keeps the old groups, as the manual warns")
	} else {
		l.check(l.laptop.isDenied("staff") && l.phone.isDenied("staff"), "both browsers lose the group")
		l.check(!l.refreshes || tunnel.ends(), "a connection that needs the group ends")
	}
	l.check(l.newBrowser("ana").isDenied("staff"), "a new sign-in lacks the group")

	l.idp.setGroups("ana", "all", "staff")
	l.workFor(recheck + step)
	l.check(l.laptop.opens("staff") && l.phone.opens("staff"), "both browsers regain the group")
}

func (l *lifecycle) stepUp() {
	class := classProfile{strong: l.class}.demanded()
	l.apply(l.route("mfa", fmt.Sprintf("authenticated: true, mfa: %s", 2*recheck)),
		l.route("acr", fmt.Sprintf("authenticated: true, acr: [%q]", class)),
		l.route("impossible", "authenticated: true, acr: [unknown-class]"))
	phoneHadClass := l.phone.opens("acr") // some providers use the same class for every login

	l.check(!l.phone.stepsUp("impossible"), "a step-up fails if the provider lacks the class")
	l.check(l.laptop.stepsUp("mfa") == l.mfa, "a step-up provides recent MFA, if the provider reports it")
	hasClass := l.laptop.opens("acr") || l.laptop.stepsUp("acr")
	l.check(hasClass == (l.class != ""), "a step-up provides the class, if the provider has it")

	l.workFor(recheck/2 + step) // a step-up must not end a session, even if it fails
	l.check(l.laptop.opens("mfa") == l.mfa && l.laptop.opens("acr") == hasClass, "a renewal keeps the step-up")
	l.check(l.phone.isDenied("mfa") && l.phone.opens("acr") == phoneHadClass, "the phone does not share it")
}

func (l *lifecycle) signOutAtMesh() {
	l.useCLIAndConsole(l.laptop)

	_, text := l.laptop.signOut()
	l.check(strings.Contains(text, "You are signed out"), "the page confirms the sign-out")
	l.check(strings.Contains(text, "You are signed out of "+l.name) == l.acceptsSignOut,
		"the page claims a sign-out at the provider only if there was one")
	l.expectEnded(l.laptop)
	l.check(!l.cli.works(), "the CLI login ends with its browser's session")

	link := l.mesh.In(region).Console("/sign-out")
	l.check(l.laptop.hasConsole() && strings.Contains(text, link), "the page links to the console's sign-out")
	l.laptop.open(link)
	l.laptop.submit(nil)
	l.check(!l.laptop.hasConsole(), "that link ends the console session")

	l.workFor(recheck/2 + step) // only the phone is still in use
	l.check(!l.cli.works(), "the phone's renewal does not revive the laptop's sign-in")

	// Someone else could be at the laptop now, so the provider must ask.
	l.expectLogins(1, func() { l.startWork(l.laptop) })
}

func (l *lifecycle) signOutAtProvider() {
	l.useCLIAndConsole(l.phone) // with SAML, the console now has the provider's latest assertion

	l.phone.follow(l.idp.signOut(l.phone.browser), nil)
	if !l.reportsSignOut {
		l.check(l.phone.hasSession() && l.cli.works(), "the mesh does not learn of the sign-out")
		return
	}

	l.expectEnded(l.phone)
	l.check(!l.cli.works(), "the CLI login ends with its browser's session")
	if l.signsOutEverywhere {
		l.expectEnded(l.laptop)
	}
	l.workFor(step)
}

func (l *lifecycle) revoke() {
	l.startWork(l.laptop, l.phone)
	l.useCLIAndConsole(l.laptop)

	l.revokeAna()
	l.expectEnded(l.laptop, l.phone)
	l.check(!l.cli.works() && !l.laptop.hasConsole(), "the revocation ends the CLI login and the console")

	l.workFor(step)
	if l.noAuthTime {
		l.expectLockout()
		l.liftRevocation() // the remedy that "revoke user" suggests
	}

	// The laptop may have been stolen, so its session at the provider must not be enough.
	l.expectLogins(oneIf(!l.noReauth), func() { l.startWork(l.laptop) })
	l.check(!l.cli.works() && !l.phone.hasSession(), "the revoked sessions stay ended")
}

func (l *lifecycle) blockAndUnblock() {
	l.useCLIAndConsole(l.laptop)

	l.mesh.Block(l.subject)
	l.expectEnded(l.laptop)
	l.workFor(step)
	l.check(l.laptop.isDenied("any") && !l.laptop.opensConsole(), "a blocked user cannot sign in")

	l.liftRevocation()
	l.workFor(step)
	if l.noAuthTime {
		l.expectLockout()
		l.revokeAna() // the remedy that "unblock user" suggests
		l.liftRevocation()
		l.workFor(step)
	}

	l.startWork(l.laptop)
	l.check(!l.cli.works(), "unblocking does not revive the old CLI login")
}

func (l *lifecycle) deleteAccount() {
	l.useCLIAndConsole(l.laptop)

	l.idp.deleteAccount("ana")
	l.check(!l.newBrowser("ana").opens("any"), "a deleted user cannot sign in with a new browser")

	// The manual warns that with these providers, only a block ends access promptly.
	if l.staleAnswers() || l.hidesDeletion {
		l.workFor(recheck + step)
		return
	}

	l.working = nil
	l.workFor(recheck + step)
	l.check(!l.cli.works(), "the CLI login ends")
	l.check(!l.refreshes || l.laptop.stream.ends(), "a refused refresh ends open connections")

	// After a refused refresh, the provider's cached session must not sign Ana in again.
	before := l.idp.logins("ana")
	l.check(!l.laptop.opens("any"), "the browser loses access")
	l.check(!l.refreshes || l.noReauth || l.idp.logins("ana") > before, "the provider asks for her password")
	l.check(!l.refreshes || !l.laptop.opensConsole(), "she cannot sign in to the console either")
}

func (l *lifecycle) offboardByEmail() {
	olga := l.newBrowser("olga")
	l.check(olga.opensConsole(), "Olga opens the console")

	const blockPage = "/sessions/block?user="
	_, text := olga.open(l.mesh.In(region).Console(blockPage + "ana@example.com"))
	l.check(strings.Contains(text, l.subject), "the console finds Ana's account by her email")
	if l.unverifiedEmail {
		olga.open(l.mesh.In(region).Console(blockPage + url.QueryEscape(l.subject)))
	}
	status, _ := olga.submit(map[string]string{"do": l.subject, "reason": "left the company"})
	l.check(status == http.StatusOK, "Olga blocks the account")

	l.expectEnded(l.laptop)
	l.check(!l.cli.works() && !l.laptop.opens("any") && !l.laptop.opensConsole(), "Ana has no access left")

	l.idp.addAccount("ana", "all", "staff")
	l.workFor(step)
	_, text = l.newBrowser("ana").visit("any")
	l.check(strings.Contains(text, "blocked"), "recreating the account does not restore access")
	l.check(olga.opens("any"), "her colleagues are not affected")
}
