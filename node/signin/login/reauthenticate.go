package login

import (
	"errors"
	"time"

	"golang.org/x/oauth2"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/page"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/signin/idpclient"
	"github.com/iapmesh/iapmesh/node/signin/login/internal/web"
	"github.com/iapmesh/iapmesh/node/signin/offline"
	"github.com/iapmesh/iapmesh/node/state"
)

// ErrReauthenticate means that the user was revoked and the provider has not reported a newer authentication.
var ErrReauthenticate = errors.New("the user was revoked, and has not authenticated since")

var errNoAuthTime = errors.New("sends no auth_time")

// ReauthenticationText returns the message that tells a user why their sign-in failed with ErrReauthenticate,
// and what to do next.
func ReauthenticationText(provider string, err error) string {
	text := "An administrator has ended your sessions, so you must reauthenticate. " + provider
	if errors.Is(err, errNoAuthTime) {
		return text + " did not report when you authenticated (auth_time), so signing in again will not help. " +
			"Ask an administrator to waive this requirement, and give them the request ID on this page."
	}
	return text + " did not confirm that you did. Sign out at " + provider + ", then try again."
}

// checkAuthTime refuses a response that may come from a provider session that predates the user's revocation,
// such as the session on a lost laptop. The browser can remove max_age and prompt from the request, so only
// the signed auth_time is trusted, and a response without it is refused.
func checkAuthTime(view *state.View, a attempt, found idpclient.Proof, now time.Time) error {
	r := view.Keyring.Revocations[keyring.RevokeSubject][found.Who.Subject]
	if !r.NeedsReauthentication(now) {
		return nil
	}
	if spec := view.Config.Providers[a.Provider]; spec != nil && !spec.MustReauthenticate() {
		return nil
	}

	revoked := r.At
	if a.Prompt == idpclient.PromptReauthenticate { // providers report auth_time in whole seconds
		revoked = revoked.Truncate(time.Second)
	}
	switch {
	case found.AuthTime.IsZero():
		return fault.New(fault.Denied, "%w: provider %s %w; if it never does, run \"iapmesh revoke user "+
			"ACCOUNT\" and then \"iapmesh delete revocation ACCOUNT\"", ErrReauthenticate, a.Provider, errNoAuthTime)
	case found.AuthTime.Before(revoked), found.AuthTime.After(now.Add(keyring.Skew)):
		return fault.New(fault.Denied, "%w: revoked at %s; provider %s names an authentication at %s",
			ErrReauthenticate, phrase.Time(r.At), a.Provider, phrase.Time(found.AuthTime))
	}
	return nil
}

// refreshRefused reports whether a provider has refused to refresh this browser's sign-in, and the user has
// not reauthenticated since. Without reauthentication, the provider's own session could sign a deleted
// account in again.
func (a account) refreshRefused(view *state.View, provider string) bool {
	spec := view.Config.Providers[provider]
	return spec != nil && spec.MustReauthenticate() &&
		offline.Refused(view, provider, a.Session, time.Unix(a.Reauthenticated[provider], 0))
}

// reauthenticate sends the user back to the provider to enter their credentials. If attempt a was already a
// reauthentication, it refuses the user instead.
func (v *visit) reauthenticate(
	b *boxes, p *idpclient.Provider, a attempt, why error,
) (result string, err error) {
	if a.Prompt != idpclient.PromptReauthenticate {
		if !a.Offline {
			p = p.Online()
		}
		return resultReauthenticate, v.askProvider(b, p, a.Request, idpclient.PromptReauthenticate)
	}
	return resultRefused, web.Failure{
		Kind: fault.Denied, OtherAccount: true, Title: "You were not signed in", Err: why,
		Text:  ReauthenticationText(a.Provider, why),
		Links: []page.Link{v.openAgain(a)},
	}
}

// Reauthenticate returns the Question to use after ErrReauthenticate. ok is false if q was already a
// reauthentication, in which case the caller must refuse the user.
func (d *Direct) Reauthenticate(q Question) (next Question, ok bool) {
	if q.Attempt.Prompt == idpclient.PromptReauthenticate {
		return Question{}, false
	}
	q.State, q.Attempt.Nonce = newAttemptID(d.now()), newAttemptID(d.now())
	q.Attempt.Verifier, q.Attempt.Prompt = oauth2.GenerateVerifier(), idpclient.PromptReauthenticate
	return q, true
}
