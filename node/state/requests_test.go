package state_test

import (
	"maps"
	"slices"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// Creating a mesh from a snapshot, a recovery and a store migration all rewrite every record in a later
// epoch. The test also checks that users without a membership cost no allocations.
func TestMembershipIsValidOnlyInItsEpoch(t *testing.T) { //nolint:paralleltest // it counts allocations
	now := time.Now()
	ana := identity.Identity{Subject: "okta/ana", Groups: []string{"okta/eng"}}
	bob := identity.Identity{Subject: "okta/bob", Groups: ana.Groups}

	for epoch, want := range map[uint64]int{1: 1, 2: 0} {
		e := state.PutAccessRequest(&iapmeshv1.AccessRequest{Id: "1", Group: "root", Epoch: 1,
			Requester: &iapmeshv1.AccessPerson{Subject: ana.Subject}, EndsAt: state.Stamp(now.Add(time.Hour)),
			State: iapmeshv1.AccessRequestState_ACCESS_REQUEST_STATE_APPROVED})
		e.Revision = store.Revision{Epoch: epoch, Index: 1}
		v, err := state.Build([]store.Entry{e}, e.Revision)
		if err != nil {
			t.Fatal(err)
		}
		v.Config.TemporaryGroups["root"] = &resource.TemporaryGroup{Requesters: ana.Groups}

		if got := v.Memberships(&ana, now); len(got) != want {
			t.Errorf("Memberships in epoch %d = %v, want %d", epoch, got, want)
		}
		if n := testing.AllocsPerRun(100, func() { v.Memberships(&bob, now).Groups() }); n > 0 {
			t.Errorf("Memberships of a user without any made %v allocations, want 0", n)
		}
	}
}

func TestBlockingEmailAddressVoidsItsAccessRequests(t *testing.T) {
	t.Parallel()
	at := store.Revision{Epoch: 1, Index: 1}
	request := state.PutAccessRequest(&iapmeshv1.AccessRequest{Id: "1", Group: "root", Epoch: 1,
		Requester: &iapmeshv1.AccessPerson{Subject: "okta/new", Email: "ana@example.com"}})
	block := state.PutRevocation(&keyring.Revocation{Kind: keyring.RevokeSubject, Value: "okta/old", Block: true,
		Addresses: keyring.BlockedAddresses("").With("okta/old", keyring.BlockedAddress{Email: "ana@example.com"})})
	request.Revision, block.Revision = at, at

	v, err := state.Build([]store.Entry{request, block}, at)
	if err != nil {
		t.Fatal(err)
	}
	v.Config.TemporaryGroups["root"] = &resource.TemporaryGroup{}

	if why := slices.Collect(maps.Values(v.VoidAccessRequests())); !slices.Equal(why, []string{state.RequesterRevoked}) {
		t.Errorf("reasons from VoidAccessRequests = %q, want only RequesterRevoked", why)
	}
}
