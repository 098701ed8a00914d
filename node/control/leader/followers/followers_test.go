package followers_test

import (
	"crypto/ed25519"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control/leader/followers"
	"github.com/iapmesh/iapmesh/node/state"
	"github.com/iapmesh/iapmesh/testkit/must"
)

func TestOnlyKeyRotationStepsAreSentToKeyHolderAlone(t *testing.T) {
	t.Parallel()
	const holder, everybody = "n-holder", ""
	proxy := keyring.Node{ID: holder, State: keyring.NodeActive, Roles: []keyring.Role{keyring.RoleProxy}}
	newKey := func() ed25519.PublicKey {
		public, _, err := ed25519.GenerateKey(nil)
		must.Do(t, err)
		return public
	}
	write := func(k keyring.SigningKey) store.Entry { return state.PutSigningKey(&k) }

	later := start.Add(time.Minute)
	first := must.Get(keyring.AnnounceSessionKey(proxy, newKey(), nil, start))
	keys := map[string]*keyring.SigningKey{first.KID: &first}
	next := must.Get(keyring.AnnounceSessionKey(proxy, newKey(), keys, start))
	promotion := must.Get(keyring.Promote(next, keys, later))
	retired, _ := keyring.SweepSigningKey(promotion[1], later, later.Add(2*time.Hour))

	assertion := promotion[0]
	assertion.Kind = keyring.SigningAssertion
	damaged := write(promotion[0])
	damaged.Value = damaged.Value[:len(damaged.Value)-1]

	tests := map[string]struct {
		write store.Entry
		want  string
	}{
		"rotation requested": {write(must.Get(keyring.RequestRotation(first))), holder},
		"promoted":           {write(promotion[0]), holder},
		"verify-only":        {write(promotion[1]), holder},

		"first key":                   {write(first), everybody},
		"announced":                   {write(next), everybody},
		"created and stopped at once": {write(must.Get(keyring.StopSigning(next, start))), everybody},
		"retired":                     {write(retired), everybody},
		"destroyed":                   {write(must.Get(keyring.DestroySigningKey(retired, later))), everybody},
		"revoked":                     {write(must.Get(keyring.RevokeSigningKey(first, "", later))), everybody},
		"promoted assertion key":      {write(assertion), everybody},
		"damaged":                     {damaged, everybody},
		"another kind of record":      {store.Entry{Key: "node/a", Value: write(promotion[0]).Value}, everybody},
	}
	for name, test := range tests {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			if got := followers.Recipient(test.write.Key, test.write.Value); got != test.want {
				t.Errorf("Recipient = %q, want %q (empty means all followers)", got, test.want)
			}
		})
	}
}
