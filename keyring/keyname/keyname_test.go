package keyname_test

import (
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/keyring/keyname"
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
