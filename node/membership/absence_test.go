package membership

import (
	"context"
	"crypto/ed25519"
	"crypto/tls"
	"crypto/x509"
	"iter"
	"log/slog"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/cluster/peer"
	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/identity"
	"github.com/iapmesh/iapmesh/node/state"
)

// oneChange is a fake store whose Watch yields a single change.
type oneChange store.Change

func (c oneChange) Watch(context.Context, store.Revision) iter.Seq2[store.Change, error] {
	return func(yield func(store.Change, error) bool) { yield(store.Change(c), nil) }
}

func TestPrivateProxyRefusesAllRoutesWithStaleViewAfterLongAbsence(t *testing.T) {
	t.Parallel()
	const day = keyring.ExpireAfter
	public, private, err := ed25519.GenerateKey(nil)
	if err != nil {
		t.Fatal(err)
	}

	now, at := time.Now(), store.Revision{Epoch: 1, Index: 7}
	for name, tc := range map[string]struct {
		long, public, restarted, expired, renewed bool
		age                                       time.Duration
		refuses                                   bool
	}{
		"a long absence is allowed":            {long: true, age: day - time.Second},
		"and its view is a day old":            {long: true, age: day, refuses: true},
		"and it has just started":              {long: true, restarted: true, refuses: true},
		"and its record has expired":           {long: true, expired: true, refuses: true},
		"another private proxy that starts":    {restarted: true, renewed: true},
		"another one that is cut off":          {age: 3 * day},
		"another one that has just returned":   {age: 3 * day, renewed: true, refuses: true},
		"a public proxy that has just done so": {age: 3 * day, renewed: true, public: true},
	} {
		key := &keyring.Key{ID: "k", PublicKey: public, Private: !tc.public, State: keyring.KeyExpired}
		own := &keyring.Node{ID: "n-1", PublicKey: public, Private: !tc.public, BoundKey: "k", State: keyring.NodeActive}
		leaf := &x509.Certificate{PublicKey: public, NotAfter: now.Add(day - tc.age)}
		if tc.long {
			key.LeaveAfter = 90 * day
		}
		if tc.expired {
			own.State = keyring.NodeExpired
		}
		if tc.renewed {
			leaf.NotAfter = now.Add(day)
		}

		source := state.NewSource(oneChange{Revision: at, Reset: true, Entries: []store.Entry{
			state.PutMesh(keyring.Mesh{ID: "m-1"}), state.PutNode(own), state.PutKey(key)}}, slog.New(slog.DiscardHandler))
		presented, err := peer.NewIdentity(&tls.Certificate{Certificate: [][]byte{nil}, Leaf: leaf, PrivateKey: private})
		if err != nil || source.Run(t.Context()) != nil || source.Load() == nil {
			t.Fatalf("set-up failed: want a certificate and a view (certificate error: %v)", err)
		}

		clock := func() time.Time { return now }
		fresh := state.NewFreshness(source, clock)
		fresh.Answered(now, at, tc.age)
		if tc.restarted {
			saved := fresh.Save()
			fresh = state.NewFreshness(source, clock)
			if err := fresh.Restore(saved); err != nil {
				t.Fatal(err)
			}
		}

		m := &Membership{Config: Config{Identity: &identity.Identity{Public: identity.Public{NodeID: own.ID}},
			Presented: presented, Source: source, Freshness: fresh, Now: clock}}
		if err := m.OldView(); (err != nil) != tc.refuses {
			t.Errorf("%s: OldView returned error %v, want an error = %v", name, err, tc.refuses)
		}
		if want := tc.long && tc.age >= day; m.absent(source.Load()) != want {
			t.Errorf("%s: absent = %t, want %v", name, !want, want)
		}
	}
}
