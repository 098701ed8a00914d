package provision_test

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control/provision"
	"github.com/iapmesh/iapmesh/node/state"
	"github.com/iapmesh/iapmesh/testkit/must"
)

func TestSignOutsPerNodeAreLimited(t *testing.T) {
	t.Parallel()
	view := &state.View{Keyring: &keyring.Snapshot{}}
	now := time.Date(2026, 12, 1, 18, 0, 0, 0, time.UTC)
	var limiter provision.SignOuts
	revocations := map[string]*keyring.Revocation{}
	view.Keyring.Revocations = map[keyring.RevocationKind]map[string]*keyring.Revocation{keyring.RevokeSession: revocations}

	end := func(proved bool, reason string) error {
		now = now.Add(12 * time.Millisecond)
		err := limiter.End(view, "n-1", proved, now)
		if err == nil {
			revocations[fmt.Sprint(len(revocations))] = &keyring.Revocation{By: "node/n-1", Reason: reason}
		}
		return err
	}

	for i := range 50_000 { // a busy proxy whose users all sign out within ten minutes
		if err := end(true, "signed out"); err != nil {
			t.Fatalf("sign-out %d failed: %v", i, err)
		}
	}

	var err error
	for err == nil && len(revocations) <= provision.MaxSignOuts {
		err = end(true, "signed out")
	}
	wantKind(t, "more than that", err, fault.Exhausted, "node n-1 has ended 60000 sessions")

	var leader provision.SignOuts // a new leader derives the same count from the state
	wantKind(t, "at another leader", leader.End(view, "n-1", true, now), fault.Exhausted,
		"has ended 60000 sessions")
	must.Do(t, leader.End(view, "n-2", true, now))

	clear(revocations) // the revocations have expired
	now = now.Add(time.Minute)
	must.Do(t, end(true, "signed out"))

	const invented = "signed out, without the session's token"
	for err = nil; err == nil; {
		err = end(false, invented)
	}
	wantKind(t, "invented sessions", err, fault.Exhausted, "is ending too many sessions at once")
	must.Do(t, end(true, "signed out")) // sign-outs with a token are still accepted

	clear(revocations)
	for range provision.MaxUnprovedEnds + 1000 { // slow enough to pass the rate limit
		now = now.Add(200 * time.Millisecond)
		_ = end(false, invented)
	}
	if len(revocations) != provision.MaxUnprovedEnds {
		t.Errorf("stored revocations of sessions without a token = %d, want %d", len(revocations), provision.MaxUnprovedEnds)
	}
}

func wantKind(t *testing.T, what string, err error, kind fault.Kind, says string) {
	t.Helper()
	if !fault.Is(err, kind) || !strings.Contains(err.Error(), says) {
		t.Errorf("%s: got error %v, want kind %v and a message that contains %q", what, err, kind, says)
	}
}
