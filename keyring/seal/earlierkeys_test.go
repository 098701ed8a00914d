package seal_test

import (
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/keyring/seal"
)

func TestGroupKeyOpensOnlySecretsOfEarlierVersions(t *testing.T) {
	t.Parallel()
	check := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}

	private, err := seal.GenerateSealingKey()
	check(err)
	members := map[string][]byte{"n-1": private.PublicKey()}
	group, key, err := seal.NewRecipientGroup("proxies", members, time.Time{})
	check(err)

	var keys []seal.GroupKey
	var secrets []keyring.Secret
	for range 3 {
		secret, err := seal.NewSecret(key, "token", []byte("value"), time.Time{})
		check(err)
		keys, secrets = append(keys, key), append(secrets, secret)
		next, nextKey, err := seal.Rotate(group, members, time.Time{})
		check(err)
		group, err = seal.KeepEarlierKeys(next, nextKey, key)
		check(err)
		key, err = seal.OpenRecipientGroup(group, "n-1", private)
		check(err)
	}

	opens := func(key seal.GroupKey, s keyring.Secret) bool {
		value, err := seal.OpenSecret(key, s)
		return err == nil && string(value) == "value"
	}
	for i, old := range keys {
		for j, secret := range secrets {
			if got := opens(old, secret); got != (j <= i) || !opens(key, secret) {
				t.Errorf("key %v opens a secret of version %d = %t; want true only up to the key's own version, and the newest key to open every secret",
					old, secret.Version, got)
			}
			if j > i && opens(old.WithEarlierKeys(group), secret) {
				t.Errorf("old key %v opens the later secret of version %d by using the newest group record, want an error",
					old, secret.Version)
			}
		}
	}

	// A corrupted earlier key must not block a rotation or affect the other keys.
	group.EarlierKeys[0].Ciphertext = group.EarlierKeys[1].Ciphertext
	next, nextKey, err := seal.Rotate(group, members, time.Time{})
	check(err)
	next, err = seal.KeepEarlierKeys(next, nextKey, key.WithEarlierKeys(group))
	check(err)
	if len(next.EarlierKeys) != 3 || !opens(nextKey.WithEarlierKeys(next), secrets[1]) {
		t.Errorf("group has %d earlier keys, want the 3 intact ones, which still open their secrets", len(next.EarlierKeys))
	}

	if _, err := seal.KeepEarlierKeys(group, key, nextKey); err == nil {
		t.Error("KeepEarlierKeys encrypted a later key with an earlier one, want an error")
	}
}
