package seal_test

import (
	"bytes"
	"fmt"
	"log/slog"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/keyring/seal"
)

var now = time.Date(2026, 11, 23, 12, 0, 0, 0, time.UTC)

func sealingKey(t *testing.T) seal.SealingKey {
	t.Helper()
	k, err := seal.GenerateSealingKey()
	if err != nil {
		t.Fatal(err)
	}
	return k
}

// newTestGroup returns a recipient group with the members a and b, its group key, and sealing keys for a, b
// and the non-member c.
func newTestGroup(t *testing.T) (aud keyring.RecipientGroup, key seal.GroupKey, keys map[string]seal.SealingKey) {
	t.Helper()
	keys = map[string]seal.SealingKey{"a": sealingKey(t), "b": sealingKey(t), "c": sealingKey(t)}
	aud, key, err := seal.NewRecipientGroup(keyring.GroupProxies,
		map[string][]byte{"a": keys["a"].PublicKey(), "b": keys["b"].PublicKey()}, now)
	if err != nil {
		t.Fatal(err)
	}
	return aud, key, keys
}

func mustSeal(t *testing.T, key seal.GroupKey, name, value string) keyring.Secret {
	t.Helper()
	s, err := seal.NewSecret(key, name, []byte(value), now)
	if err != nil {
		t.Fatal(err)
	}
	return s
}

func mustOpenRecipientGroup(
	t *testing.T, a keyring.RecipientGroup, node string, priv seal.SealingKey,
) seal.GroupKey {
	t.Helper()
	key, err := seal.OpenRecipientGroup(a, node, priv)
	if err != nil {
		t.Fatal(err)
	}
	return key
}

func TestOnlyGroupMembersCanDecrypt(t *testing.T) {
	t.Parallel()
	aud, key, keys := newTestGroup(t)
	secret := mustSeal(t, key, "okta-client", "hunter2")

	for _, member := range []string{"a", "b"} {
		opened := mustOpenRecipientGroup(t, aud, member, keys[member])
		if got, err := seal.OpenSecret(opened, secret); err != nil || string(got) != "hunter2" {
			t.Errorf("OpenSecret as member %s = %q, %v; want \"hunter2\"", member, got, err)
		}
	}

	for name, try := range map[string]func() (seal.GroupKey, error){
		"no member": func() (seal.GroupKey, error) {
			return seal.OpenRecipientGroup(aud,
				"c", keys["c"])
		},
		"a member's name, another's key": func() (seal.GroupKey, error) {
			return seal.OpenRecipientGroup(aud,
				"a", keys["b"])
		},
		"a member's name, no key": func() (seal.GroupKey, error) {
			return seal.OpenRecipientGroup(aud,
				"a", seal.SealingKey{})
		},
		"a wrap moved to another member": func() (seal.GroupKey, error) {
			return seal.OpenRecipientGroup(withRelabeledWrap(aud, "a", "b"), "b", keys["a"])
		},
		"a wrap under another version": func() (seal.GroupKey, error) {
			b := aud
			b.Version++
			return seal.OpenRecipientGroup(b, "a", keys["a"])
		},
		"a wrap under another group": func() (seal.GroupKey, error) {
			b := aud
			b.Name = "control"
			return seal.OpenRecipientGroup(b, "a", keys["a"])
		},
		"a wrap without encapsulated key": func() (seal.GroupKey, error) {
			b := aud
			b.Wraps = []keyring.Wrap{{Node: "a"}}
			return seal.OpenRecipientGroup(b, "a", keys["a"])
		},
	} {
		if _, err := try(); err == nil {
			t.Errorf("%s: OpenRecipientGroup succeeded, want an error", name)
		}
	}
}

// withRelabeledWrap returns the group with only the wrap of node from, relabeled as belonging to node to.
func withRelabeledWrap(a keyring.RecipientGroup, from, to string) keyring.RecipientGroup {
	for _, w := range a.Wraps {
		if w.Node == from {
			w.Node = to
			a.Wraps = []keyring.Wrap{w}
			break
		}
	}
	return a
}

func TestAddMemberGrantsAccessToGroupKey(t *testing.T) {
	t.Parallel()
	aud, key, keys := newTestGroup(t)
	before := aud

	more, err := seal.AddMember(aud, mustOpenRecipientGroup(t, aud, "b", keys["b"]), "c", keys["c"].PublicKey())
	if err != nil {
		t.Fatal(err)
	}

	secret := mustSeal(t, key, "x", "v")
	if got, err := seal.OpenSecret(mustOpenRecipientGroup(t, more, "c", keys["c"]), secret); err != nil ||
		string(got) != "v" {
		t.Errorf("OpenSecret as the new member c = %q, %v; want \"v\"", got, err)
	}
	if len(more.Wraps) != 3 || more.Version != 1 || !seal.IsMember(more, "c") {
		t.Errorf("group has %d wraps at version %d, want 3 wraps at version 1 with c as a member",
			len(more.Wraps), more.Version)
	}
	if diff := cmp.Diff(before, aud); diff != "" {
		t.Errorf("AddMember modified its input group (-want +got):\n%s", diff)
	}

	renewed := sealingKey(t)
	again, err := seal.AddMember(more, key, "c", renewed.PublicKey())
	if err != nil || len(again.Wraps) != 3 {
		t.Fatalf("adding c again with a new key: %d wraps, error %v; want 3 wraps", len(again.Wraps), err)
	}
	mustOpenRecipientGroup(t, again, "c", renewed)
	if _, err := seal.OpenRecipientGroup(again, "c", keys["c"]); err == nil {
		t.Error("c's replaced sealing key still opens the group, want an error")
	}
}

func TestRemovedMemberCannotDecryptAfterRotation(t *testing.T) {
	t.Parallel()
	aud, key, keys := newTestGroup(t)
	old := mustSeal(t, key, "x", "v")

	next, nextKey, err := seal.Rotate(aud, map[string][]byte{"a": keys["a"].PublicKey()}, now.Add(time.Hour))
	if err != nil {
		t.Fatal(err)
	}
	resealed, err := seal.Reseal(key, nextKey, old, now.Add(time.Hour))
	if err != nil {
		t.Fatal(err)
	}

	if next.Version != 2 || resealed.Version != 2 {
		t.Errorf("after the rotation, group version = %d and secret version = %d, want 2 for both",
			next.Version, resealed.Version)
	}
	if got, err := seal.OpenSecret(mustOpenRecipientGroup(t, next, "a", keys["a"]), resealed); err != nil ||
		string(got) != "v" {
		t.Errorf("OpenSecret as the remaining member a = %q, %v; want \"v\"", got, err)
	}

	if _, err := seal.OpenRecipientGroup(next, "b", keys["b"]); !fault.Is(err, fault.Denied) {
		t.Errorf("OpenRecipientGroup as the removed member b: got error %v, want Denied", err)
	}
	if _, err := seal.OpenSecret(key, resealed); !fault.Is(err, fault.Conflict) {
		t.Errorf("OpenSecret with the old group key: got error %v, want Conflict", err)
	}

	forged := resealed
	forged.Version = 1
	if _, err := seal.OpenSecret(key, forged); err == nil {
		t.Error("the old key opens the resealed secret when its version is forged, want an error")
	}
	if _, err := seal.AddMember(next, key, "c", keys["c"].PublicKey()); !fault.Is(err, fault.Conflict) {
		t.Errorf("AddMember with the old group key: got error %v, want Conflict", err)
	}
}

func TestSecretIsBoundToNameGroupAndVersion(t *testing.T) {
	t.Parallel()
	_, key, _ := newTestGroup(t)
	_, otherKey, _ := newTestGroup(t)
	good := mustSeal(t, key, "x", "v")

	for name, change := range map[string]func(s *keyring.Secret){
		"name":       func(s *keyring.Secret) { s.Name = "y" },
		"audience":   func(s *keyring.Secret) { s.RecipientGroup = "control" },
		"version":    func(s *keyring.Secret) { s.Version = 2 },
		"ciphertext": func(s *keyring.Secret) { s.Ciphertext = bytes.Clone(s.Ciphertext); s.Ciphertext[30] ^= 1 },
		"cut":        func(s *keyring.Secret) { s.Ciphertext = s.Ciphertext[:10] },
		"grown":      func(s *keyring.Secret) { s.Ciphertext = make([]byte, 1<<20) },
	} {
		s := good
		change(&s)
		if _, err := seal.OpenSecret(key, s); err == nil {
			t.Errorf("OpenSecret succeeded on a tampered secret (%s), want an error", name)
		}
	}

	if _, err := seal.OpenSecret(otherKey, good); err == nil {
		t.Error("OpenSecret with another mesh's group key succeeded, want an error")
	}
	if _, err := seal.OpenSecret(seal.GroupKey{}, keyring.Secret{}); err == nil {
		t.Error("OpenSecret with a zero key and an empty secret succeeded, want an error")
	}
}

func TestGroupOperationsRejectInvalidInput(t *testing.T) {
	t.Parallel()
	aud, key, keys := newTestGroup(t)
	other, otherKey, err := seal.NewRecipientGroup("control", map[string][]byte{"a": keys["a"].PublicKey()}, now)
	if err != nil {
		t.Fatal(err)
	}

	for name, try := range map[string]func() error{
		"a group without members": func() error {
			_, _,
				err := seal.NewRecipientGroup("x", nil, now)
			return err
		},
		"a group without a name": func() error {
			_, _, err := seal.NewRecipientGroup("", map[string][]byte{"a": keys["a"].PublicKey()}, now)
			return err
		},
		"a member without a key": func() error {
			_, _,
				err := seal.NewRecipientGroup("x", map[string][]byte{"a": nil}, now)
			return err
		},
		"a point of small order": func() error {
			_, _, err := seal.NewRecipientGroup("x", map[string][]byte{"a": make([]byte, 32)}, now)
			return err
		},
		"a rotation to nobody": func() error { _, _, err := seal.Rotate(aud, nil, now); return err },
		"a rotation of nothing": func() error {
			_, _, err := seal.Rotate(keyring.RecipientGroup{}, map[string][]byte{"a": keys["a"].PublicKey()}, now)
			return err
		},
		"a member by a foreign key": func() error {
			_,
				err := seal.AddMember(other, key, "b", keys["b"].PublicKey())
			return err
		},
		"a secret without a name": func() error { _, err := seal.NewSecret(key, "", nil, now); return err },
		"a secret too large": func() error {
			_,
				err := seal.NewSecret(key, "x", make([]byte, seal.MaxSecret+1), now)
			return err
		},
		"a move between groups": func() error {
			_,
				err := seal.Reseal(key, otherKey, mustSeal(t, key, "x", "v"), now)
			return err
		},
		"a wrap too large": func() error {
			_, err := seal.WrapTo(keys["a"].PublicKey(),
				nil, make([]byte, 1<<20))
			return err
		},
	} {
		if err := try(); err == nil {
			t.Errorf("%s: the operation succeeded, want an error", name)
		}
	}
}

func TestWrappedValueOpensOnlyForItsPurpose(t *testing.T) {
	t.Parallel()
	k := sealingKey(t)
	wrapped, err := seal.WrapTo(k.PublicKey(), []byte("gossip keys"), []byte("v"))
	if err != nil {
		t.Fatal(err)
	}

	if got, err := seal.UnwrapFrom(k, []byte("gossip keys"), wrapped); err != nil || string(got) != "v" {
		t.Errorf("UnwrapFrom = %q, %v; want \"v\"", got, err)
	}
	if _, err := seal.UnwrapFrom(k, []byte("audience key"), wrapped); !fault.Is(err, fault.Denied) {
		t.Errorf("UnwrapFrom with a different purpose: got error %v, want Denied", err)
	}

	stored, err := k.Bytes()
	if err != nil {
		t.Fatal(err)
	}
	back, err := seal.ParseSealingKey(stored)
	if err != nil {
		t.Fatal(err)
	}
	if got, err := seal.UnwrapFrom(back, []byte("gossip keys"), wrapped); err != nil || string(got) != "v" {
		t.Errorf("UnwrapFrom with the serialized and parsed key = %q, %v; want \"v\"", got, err)
	}

	if _, err := seal.ParseSealingKey(stored[:31]); !fault.Is(err, fault.Invalid) {
		t.Errorf("ParseSealingKey of a truncated key: got error %v, want Invalid", err)
	}
}

func TestKeysAreRedactedWhenPrinted(t *testing.T) {
	t.Parallel()
	_, key, keys := newTestGroup(t)
	priv, err := keys["a"].Bytes()
	if err != nil {
		t.Fatal(err)
	}

	held := struct {
		k seal.GroupKey
		s seal.SealingKey
	}{key, keys["a"]}
	var log strings.Builder
	slog.New(slog.NewTextHandler(&log, nil)).Info("m", "k", key, "s", keys["a"], "held", held)
	out := log.String()
	for _, verb := range []string{"%s", "%v", "%+v", "%#v", "%q", "%x", "%d"} {
		out += fmt.Sprintf(verb+verb+verb+"\n", key, keys["a"], held)
	}

	for _, leak := range []string{fmt.Sprintf("%x", priv[:6]), strings.Trim(fmt.Sprint(priv[:6]), "[]"),
		"[]byte"} {
		if strings.Contains(out, leak) {
			t.Errorf("formatted output leaks key material %q: %s", leak, out)
		}
	}
}

func FuzzUnwrapFrom(f *testing.F) {
	k, err := seal.ParseSealingKey(bytes.Repeat([]byte{5}, 32))
	if err != nil {
		f.Fatal(err)
	}
	good, err := seal.WrapTo(k.PublicKey(), []byte("i"), []byte("v"))
	if err != nil {
		f.Fatal(err)
	}

	f.Add(good)
	f.Add(good[:32])
	f.Add([]byte{})
	f.Fuzz(func(t *testing.T, in []byte) {
		if _, err := seal.UnwrapFrom(k, []byte("j"), in); err == nil {
			t.Fatal("UnwrapFrom succeeded with a different purpose, want an error")
		}
	})
}
