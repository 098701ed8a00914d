package idpsuite_test

import (
	"net/http"

	"github.com/iapmesh/iapmesh/dev"
)

// provider is an identity provider, simulated or real, as the lifecycle scenario uses it. Its methods fail
// the test if they cannot do their job.
type provider interface {
	// traits returns what the scenario should expect of the provider.
	traits() traits

	// yaml returns the IdentityProvider resource, written as the provider's page in the manual says.
	yaml() string

	// addAccount creates a user with the email NAME@example.com. If the provider supports MFA, the user can
	// complete it.
	addAccount(name string, groups ...string)
	setGroups(name string, groups ...string)
	deleteAccount(name string)

	// fillIn acts as the named user on one page of the provider, such as its login form or a confirmation,
	// and returns the page that follows. It returns nil if the page is not the provider's, or is a dead end
	// such as "wrong password". The caller follows Refresh headers and submits SAML forms.
	fillIn(b *dev.Browser, page *http.Response, name string) *http.Response

	// logins counts how often the provider has asked the user to log in, successfully or not.
	logins(name string) int

	// signOut starts a sign-out at the provider and returns the first page, which the caller follows.
	signOut(b *dev.Browser) *http.Response
}

// traits are the differences between providers that users and administrators can see.
type traits struct {
	name  string // name of the IdentityProvider resource
	title string // title of the provider's row in the manual's tables
	staff string // how a rule names the group "staff", after "NAME/"; empty if there are no groups
	class string // an acr value that a step-up can obtain; empty if there is none

	refreshes       bool // the leader can check an account without the browser
	mfa             bool // a user can satisfy a rule's mfa, at sign-in or by a step-up
	unverifiedEmail bool // the mesh does not treat the user's email as verified
	noAuthTime      bool // the mesh asks for reauthentication, but the provider never confirms it
	noReauth        bool // the mesh knows that it cannot ask for reauthentication
	noSession       bool // the provider has no session of its own, so every visit shows its login form
	cachesAccounts  bool // the provider's session keeps old groups, and outlives a deleted account
	hidesDeletion   bool // a refresh for a deleted account looks like an outage
	acceptsSignOut  bool // a sign-out at the mesh ends the session at the provider
	reportsSignOut  bool // a sign-out at the provider ends the session at the mesh

	signsOutEverywhere bool // the reported sign-out names the user, so it also ends other browsers' sessions
}

// staleAnswers reports whether rechecks are answered from the provider's cached session.
func (t traits) staleAnswers() bool { return t.cachesAccounts && !t.refreshes }
