package session_test

import (
	"context"
	"errors"
	"testing"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/signin/session"
)

// A restore permanently invalidates every earlier session, and blocks new sign-ins until an operator
// confirms it.
func TestRestoreInvalidatesEarlierSessions(t *testing.T) {
	t.Parallel()
	m := newMesh(t)
	token, before := m.signIn("eu")
	verifier, live := m.verifier(), session.NewLive(session.LiveConfig{})
	if _, err := verifier.Verify(m.view, m.route("payroll"), token); err != nil { // put the token into the cache
		t.Fatal(err)
	}
	open, release := live.Register(t.Context(),
		session.Entry{View: m.view, Session: before, Route: m.route("payroll"), Stream: true})
	defer release()

	restore := func(phase keyring.RestorationPhase) {
		m.commit(func(c *keyring.Contents) {
			c.Restoration = &keyring.Restoration{Phase: phase, SessionsFrom: revision.Revision{Epoch: m.at.Epoch + 1}}
		})
	}
	wantOldSessionRefused := func(when string) {
		t.Helper()
		for _, v := range []*session.Verifier{verifier, m.verifier()} {
			if _, err := v.Verify(m.view, m.route("payroll"), token); !errors.Is(err, session.ErrRevoked) {
				t.Errorf("%s: Verify of a session from before the restore: got error %v, want ErrRevoked", when, err)
			}
			if _, err := v.Identify(m.view, token); !errors.Is(err, session.ErrRevoked) {
				t.Errorf("%s: Identify of a session from before the restore: got error %v, want ErrRevoked", when, err)
			}
		}
	}

	restore(keyring.RestorationRunning)
	live.Recheck(m.view)
	if !errors.Is(context.Cause(open), session.ErrRevoked) {
		t.Errorf("cancellation cause of the open stream = %v, want ErrRevoked", context.Cause(open))
	}
	wantOldSessionRefused("restoring")

	restore(keyring.RestorationAwaiting)
	wantOldSessionRefused("awaiting")
	if _, _, err := m.minter("eu").Mint(m.view, session.Grant{Identity: ana()}); !errors.Is(err,
		session.ErrClosed) || !fault.Is(err, fault.Unavailable) {
		t.Errorf("Mint while the restore awaits confirmation: got error %v, want ErrClosed of kind Unavailable", err)
	}

	restore(keyring.RestorationConfirmed)
	wantOldSessionRefused("confirmed")
	if _, _, err := m.minter("eu").Mint(m.view,
		session.Grant{Identity: ana(), Minted: before.Minted}); !errors.Is(err, session.ErrRevoked) {
		t.Errorf("Mint for a sign-in from before the restore: got error %v, want ErrRevoked", err)
	}

	m.at.Epoch++
	m.commit(func(c *keyring.Contents) {
		c.Restoration = &keyring.Restoration{Phase: keyring.RestorationConfirmed,
			SessionsFrom: revision.Revision{Epoch: m.at.Epoch}}
	})
	fresh, _ := m.signIn("eu")
	if _, err := m.verifier().Verify(m.view, m.route("payroll"), fresh); err != nil {
		t.Errorf("Verify of a session from after the restore: got error %v, want none", err)
	}
	wantOldSessionRefused("in the new epoch")
}
