package grace_test

import (
	"bytes"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/internal/derive"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/signin/grace"
)

// plain treats a secret's ciphertext as its value.
type plain struct{}

func (plain) Open(s *keyring.Snapshot, group, name string) ([]byte, error) {
	return s.Secrets[group+"/"+name].Ciphertext, nil
}

// A proxy must decide by itself when an earlier secret's grace period ends, because there may be no leader.
func TestProxyEndsGracePeriodWithoutLeader(t *testing.T) {
	t.Parallel()
	now := time.UnixMilli(1_800_000_000_000)
	old, present := derive.Random(grace.SecretSize), derive.Random(grace.SecretSize)
	aead, err := derive.Cipher(old, "test")
	if err != nil {
		t.Fatal(err)
	}
	text := aead.Seal(nil, nil, []byte("text"), nil)

	list := func(until time.Time) *keyring.Secret {
		l := grace.List{Written: now, Earlier: []grace.Earlier{{Secret: old, Until: until}}}
		return &keyring.Secret{Ciphertext: l.Encode(present)}
	}
	node := func(s keyring.NodeState, role keyring.Role, since time.Duration) func(*keyring.Contents) {
		return func(c *keyring.Contents) {
			c.Nodes = map[string]*keyring.Node{"n": {State: s, Roles: []keyring.Role{role}, StateSince: now.Add(since)}}
		}
	}

	for name, c := range map[string]struct {
		change   func(*keyring.Contents)
		decrypts bool
	}{
		"another departure":          {node(keyring.NodeLeft, keyring.RoleProxy, time.Second), true},
		"an earlier revocation":      {node(keyring.NodeRevoked, keyring.RoleProxy, -time.Second), true},
		"a revoked aggregator":       {node(keyring.NodeRevoked, keyring.RoleAggregator, time.Second), true},
		"a revoked proxy":            {node(keyring.NodeRevoked, keyring.RoleProxy, 0), false},
		"a quarantined control node": {node(keyring.NodeQuarantined, keyring.RoleControl, time.Second), false},
		"the secret is replaced": {func(c *keyring.Contents) {
			c.Secrets["proxies/handoff"] = &keyring.Secret{Ciphertext: derive.Random(grace.SecretSize)}
		}, false},
		"a date far ahead": {func(c *keyring.Contents) {
			c.Secrets["proxies/handoff-earlier"] = list(now.Add(24 * time.Hour))
		}, false},
	} {
		var cache grace.Cache
		contents := keyring.Contents{Secrets: map[string]*keyring.Secret{
			"proxies/handoff": {Ciphertext: present}, "proxies/handoff-earlier": list(now.Add(grace.Overlap))}}

		for _, want := range []bool{true, c.decrypts} {
			keys, err := cache.Load(plain{}, keyring.NewSnapshot(revision.Revision{}, contents), "proxies", "handoff")
			if err != nil {
				t.Fatal(err)
			}
			cipher, err := keys.Cipher("test", grace.Cookie, now)
			if err != nil {
				t.Fatal(err)
			}

			_, opening := cipher.Open(nil, nil, text, nil)
			_, byOld := aead.Open(nil, nil, cipher.Seal(nil, nil, []byte("text"), nil), nil)
			if (opening == nil) != want || (byOld == nil) != want {
				t.Errorf("%s: decrypting old data returned %v, and decrypting new data with the old secret returned %v; want both to succeed: %t",
					name, opening, byOld, want)
			}
			c.change(&contents)
		}
	}
}

func FuzzDecode(f *testing.F) {
	present := make([]byte, grace.SecretSize)
	f.Add(grace.List{Earlier: []grace.Earlier{{Secret: present}}}.Encode(present))
	f.Add([]byte{})
	f.Fuzz(func(t *testing.T, encoded []byte) {
		if l := grace.Decode(encoded, present); len(l.Earlier) > 0 && !bytes.Equal(l.Encode(present), encoded) {
			t.Errorf("Decode(%x) = %v, which does not encode to the same bytes", encoded, l)
		}
	})
}
