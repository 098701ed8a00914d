package signins

import (
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const maxNamedAccounts = 5 // in the text of one warning

// failingAccount is an account whose check failed while the provider was not known to be failing for others.
// The account may have been deleted: Dex 2.45.1 returns status 500 for a user who is no longer in LDAP. Such
// a user keeps access for session.offline, unless an administrator blocks them.
type failingAccount struct {
	failure
	signIn     *iapmeshv1.SignIn // without its secrets
	accessEnds time.Time         // when the sign-in stops getting unchecked tokens
	// persistent is true if the check failed again after the provider had answered for another account. The
	// warning then lasts until accessEnds. Otherwise, it lasts only until the check may be retried.
	persistent bool
}

// name returns the account's subject, followed by its email address if it has one.
func (a failingAccount) name() string {
	who := a.signIn.Identity
	if who.Email == "" {
		return who.Subject
	}
	return who.Subject + " (" + who.Email + ")"
}

func blockCommand(subject string) string { return phrase.Command("revoke", "user", subject, "--block") }

// noteFailingAccount records and logs a failed check that is attributed to the account. othersAnswered is
// true if the provider has answered a check since its last failure. The caller holds s.mu.
func (s *SignIns) noteFailingAccount(
	in *iapmeshv1.SignIn, f failure, accessEnds time.Time, othersAnswered bool,
) {
	subject := in.Identity.Subject
	last, failedBefore := s.accounts[subject]
	s.accounts[subject] = failingAccount{
		failure: f, accessEnds: accessEnds, persistent: last.persistent || failedBefore && othersAnswered,
		signIn: &iapmeshv1.SignIn{SessionId: in.SessionId, Identity: in.Identity, NodeId: in.NodeId,
			SignedInAt: in.SignedInAt, Revision: in.Revision},
	}

	if !s.cfg.Now().Before(last.until) {
		s.cfg.Logger.Warn("cannot check an account with its identity provider: block the account if it was deleted",
			"provider", knownOf(in).provider(), "subject", subject, "command", blockCommand(subject), "error", f.err)
	}
}

// accountWarnings returns a warning for each provider that has failing accounts. It forgets the accounts
// whose access has ended. The caller holds s.mu.
func (s *SignIns) accountWarnings() (out []*iapmeshv1.Warning) {
	view, now := s.cfg.Views.Load(), s.cfg.Now()
	if view == nil {
		return nil
	}

	byProvider := map[string][]failingAccount{}
	for _, subject := range slices.Sorted(maps.Keys(s.accounts)) {
		a := s.accounts[subject]
		provider, recent := knownOf(a.signIn).provider(), now.Before(a.until)
		switch {
		case !isValid(view, a.signIn, now), !recent && !now.Before(a.accessEnds):
			delete(s.accounts, subject)
		case recent, a.persistent:
			byProvider[provider] = append(byProvider[provider], a)
		}
	}

	for provider, accounts := range byProvider {
		out = append(out, accountWarning(provider, accounts))
	}
	return out
}

// accountWarning returns a warning about the account if only one is failing, and otherwise a warning about
// the provider.
func accountWarning(provider string, accounts []failingAccount) *iapmeshv1.Warning {
	w := &iapmeshv1.Warning{Kind: iapmeshv1.WarningKind_WARNING_KIND_IDENTITY_PROVIDER, Subject: provider}
	first := accounts[0]

	if len(accounts) > 1 {
		var names []string
		for _, a := range accounts {
			names = append(names, a.name())
		}
		w.Text = fmt.Sprintf("identity provider %s returns errors for the leader's checks of %d accounts "+
			"(%.400s): %s. Their sessions continue for session.offline, so block any account that was deleted at "+
			"the provider", provider, len(accounts), first.err, phrase.Some(names, maxNamedAccounts))
		return w
	}

	subject := first.signIn.Identity.Subject
	w.Code, w.Objects, w.Command = diag.WarnAccountCheck, diag.User.Refs(subject), blockCommand(subject)
	w.Text = fmt.Sprintf("the leader cannot check the account %s: %.400s. Its sessions continue for "+
		"session.offline. If the account was deleted at the provider, block it", first.name(), first.err)
	return w
}
