package followers_test

import (
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control/leader/followers"
	"github.com/iapmesh/iapmesh/node/state"
)

func TestRenewalsAndKeyRotationAreRoutineButMembershipChangesAreNot(t *testing.T) {
	t.Parallel()
	announced := time.Date(2027, 1, 1, 0, 0, 0, 0, time.UTC)
	node := func(s keyring.NodeState) store.Entry { return state.PutNode(&keyring.Node{ID: "n-1", State: s}) }
	key := func(kind keyring.SigningKind, s keyring.SigningState, age time.Duration) store.Entry {
		return state.PutSigningKey(&keyring.SigningKey{KID: "s-1", Node: "n-1", Kind: kind, State: s,
			AnnouncedAt: announced, StateSince: announced.Add(age)})
	}

	for name, tc := range map[string]struct {
		entry   store.Entry
		routine bool
	}{
		"renewal":             {node(keyring.NodeActive), true},
		"announcement":        {key(keyring.SigningSession, keyring.SigningAnnounced, 0), true},
		"promotion":           {key(keyring.SigningSession, keyring.SigningActive, time.Second), true},
		"retirement":          {key(keyring.SigningSession, keyring.SigningRetired, time.Hour), true},
		"deleted wrapped key": {store.Entry{Key: state.PrefixWrap + "x", Deleted: true}, true},

		"join":                {node(keyring.NodeEnrolled), false},
		"first session key":   {key(keyring.SigningSession, keyring.SigningActive, 0), false},
		"revoked node":        {node(keyring.NodeRevoked), false},
		"quarantined node":    {node(keyring.NodeQuarantined), false},
		"departure":           {node(keyring.NodeLeft), false},
		"deleted node":        {store.Entry{Key: state.NodePath("n-1"), Deleted: true}, false},
		"damaged node":        {store.Entry{Key: state.NodePath("n-1"), Value: []byte{0xff}}, false},
		"revoked session key": {key(keyring.SigningSession, keyring.SigningRevoked, time.Hour), false},
		"assertion key":       {key(keyring.SigningAssertion, keyring.SigningAnnounced, 0), false},
		"revocation":          {store.Entry{Key: state.PrefixRevocation + "user/ana"}, false},
		"configuration":       {store.Entry{Key: state.PathManifest}, false},
		"unknown record":      {store.Entry{Key: "future/1"}, false},
	} {
		if got := followers.Routine(tc.entry); got != tc.routine {
			t.Errorf("%s: Routine = %t, want %t", name, got, tc.routine)
		}
	}
}
