package keyname_test

import (
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/internal/keyname"
	"github.com/iapmesh/iapmesh/keyring"
)

func TestResumeUndoesSuspend(t *testing.T) {
	t.Parallel()
	now := time.Unix(1_700_000_000, 0)
	past, future := now.Add(-time.Hour), now.Add(time.Hour)

	for name, tc := range map[string]struct {
		key  keyring.Key
		want bool
	}{
		"awaits approval":    {keyring.Key{State: keyring.KeyPending, NeedsApproval: true}, true},
		"awaits nothing":     {keyring.Key{State: keyring.KeyPending}, false},
		"exhausted":          {keyring.Key{State: keyring.KeyExhausted, Uses: 1, MaxUses: 1}, true},
		"expired":            {keyring.Key{State: keyring.KeyExpired, ExpiresAt: past}, false},
		"expired, scheduled": {keyring.Key{State: keyring.KeyExpired, ExpiresAt: past, RotateEvery: time.Hour}, true},
		"within its grace":   {keyring.Key{State: keyring.KeyRetiring, Successor: "k", GraceUntil: future}, true},
		"after its grace":    {keyring.Key{State: keyring.KeyRetiring, Successor: "k", GraceUntil: past}, false},
		"revoked":            {keyring.Key{State: keyring.KeyRevoked}, false},
	} {
		suspended, err := keyname.Suspend(tc.key, "", now)
		resumed, _ := keyring.ResumeKey(suspended, nil, now)
		if (err == nil) != tc.want || resumed.State != tc.key.State {
			t.Errorf("%s: Suspend error = %v, state after resuming = %s; want success = %v and the original state",
				name, err, resumed.State, tc.want)
		}
	}
}

func TestMissedReportsKeysLeftUsableByOlderLeader(t *testing.T) {
	t.Parallel()
	now := time.Unix(1_700_000_000, 0)
	all := map[string]*keyring.Key{
		"k0": {ID: "k0", Name: "edge", State: keyring.KeyExpired},
		"k1": {ID: "k1", Name: "edge", State: keyring.KeyRetiring, Successor: "k2", GraceUntil: now.Add(time.Hour)},
		"k2": {ID: "k2", Name: "edge", State: keyring.KeyRevoked, Predecessor: "k1", CreatedAt: now},
	}

	covered, err := keyname.Covered(all, "edge", now)
	if err != nil || len(covered) != 2 || covered[0].ID != "k2" {
		t.Fatalf("Covered = %v, %v; want 2 keys, starting with k2", covered, err)
	}

	err = keyname.Missed(covered, "k2", keyring.KeyRevoked, now)
	if err == nil || !strings.HasSuffix(err.Error(), "by id: k1") {
		t.Errorf("Missed within the grace period: got error %v, want one that names k1", err)
	}
	if err := keyname.Missed(covered, "k2", keyring.KeyRevoked, now.Add(2*time.Hour)); err != nil {
		t.Errorf("Missed after the grace period: got error %v, want none", err)
	}
}
