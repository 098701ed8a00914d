package state_test

import (
	"slices"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/state"
)

func TestSignInAndProxyRevocationAreOrderedByRevision(t *testing.T) {
	t.Parallel()
	signedIn := time.Now()
	at := func(index uint64) revision.Revision { return revision.Revision{Epoch: 1, Index: index} }

	for name, c := range map[string]struct {
		decidedOn revision.Revision
		clock     time.Duration // the time of the revocation, relative to the sign-in
		want      bool
	}{
		"later, by a slow clock":    {at(10), -time.Hour, true},
		"earlier, by a fast clock":  {at(9), time.Hour, false},
		"no revision, within skew":  {revision.Revision{}, -time.Second, true},
		"no revision, much earlier": {revision.Revision{}, -time.Hour, false},
	} {
		proxy := &keyring.Node{ID: "px", Roles: []keyring.Role{keyring.RoleProxy}, State: keyring.NodeRevoked,
			StateRevision: c.decidedOn, StateSince: signedIn.Add(c.clock)}
		view := &state.View{Keyring: keyring.NewSnapshot(at(20),
			keyring.Contents{Nodes: map[string]*keyring.Node{proxy.ID: proxy}})}

		if got := len(slices.Collect(view.RevokedAfter(at(10), signedIn))) > 0; got != c.want {
			t.Errorf("%s: revoked after the sign-in: %t, want %t", name, got, c.want)
		}
	}
}
