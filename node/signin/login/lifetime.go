package login

import (
	"time"

	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/node/signin/session"
	"github.com/iapmesh/iapmesh/node/state"
)

// A CLI login expires with the browser's sign-in. If that sign-in is not recent, the browser first signs in
// again at the provider (docs/decisions/0036).
//
// This step is skipped while an OAuth provider is down. The mesh cannot detect an outage of a SAML provider.

const (
	// paramRenewed in the confirmation page's URL indicates that the browser has already been sent to sign in.
	// It prevents a redirect loop.
	paramRenewed = "renewed"

	// A sign-in is recent enough for a CLI login during the first 1/newFraction of its lifetime. This spares
	// users a new sign-in, at which some providers always ask for the password. Without a refresh token, a
	// sign-in counts as recent for at most newWithoutRefresh.
	newFraction       = 20
	newWithoutRefresh = 10 * time.Second
)

// loginLifetime returns how long after a sign-in the CLI can get tokens.
func loginLifetime(view *state.View, s *session.Session) time.Duration {
	times := view.Config.SessionTimesOf(s.Identity.Provider())
	// Without a refresh token, rechecking the sign-in needs a browser, so the CLI login ends before that.
	if s.Binding.NoRefreshToken {
		return time.Duration(min(times.Max, times.Recheck/2))
	}
	return time.Duration(times.Max)
}

// loginExpiry returns when a CLI login with this session expires.
func loginExpiry(view *state.View, s *session.Session) time.Time {
	expires := s.SignedInAt.Add(loginLifetime(view, s))
	if d := s.Identity.Device; d != nil && d.Until.Before(expires) {
		return d.Until
	}
	return expires
}

// lastStepUp returns the step-up that gave the browser its MFA or authentication class. A new sign-in must
// repeat it, because a provider may report these only on request. The device is checked again anyway (see
// wantsDevice).
func (v *visit) lastStepUp() identity.StepUp {
	b, _ := v.boxes(v.View) // on error, b is nil and the account is empty
	last := request{StepUp: v.account(b).StepUp}.stepUp()
	if !last.MFA && len(last.ACR) == 0 {
		return identity.StepUp{}
	}

	last.Devices = nil
	return last
}

// predatesRevocation reports whether a public proxy was revoked or quarantined after the sign-in. The leader
// then no longer renews the sign-in, although its tokens from other proxies are still valid.
func (v *visit) predatesRevocation(s *session.Session) bool {
	for n := range v.View.RevokedAfter(s.Minted, s.SignedInAt) {
		if !n.Private {
			return true
		}
	}
	return false
}

// tooOldForCLI reports whether a CLI login needs a newer sign-in than s. If the user has already confirmed,
// the limit is higher, to allow for the time spent on the page. A sign-in that can still be renewed is not
// too old if a new sign-in would fail.
func (v *visit) tooOldForCLI(s *session.Session, confirmed bool) bool {
	if v.predatesRevocation(s) {
		return true
	}

	life := loginLifetime(v.View, s)
	maxAge := life / newFraction
	switch {
	case confirmed:
		maxAge = life / 2
	case s.Binding.NoRefreshToken:
		maxAge = min(maxAge, newWithoutRefresh)
	}

	return v.cfg.Now().Sub(s.SignedInAt) > maxAge && !v.cfg.Outbox.Full() &&
		!v.client.IsDown(v.HTTP.Context(), v.View, s.Identity.Provider())
}
