package seal_test

import (
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring/seal"
)

// A recipient group in a snapshot opens only with the snapshot's own key, and only under the group's own
// name and version.
func TestRecipientGroupOpensFromSnapshot(t *testing.T) {
	t.Parallel()
	member, opening, stranger := newSealingKey(t), newSealingKey(t), newSealingKey(t)
	a, key, err := seal.NewRecipientGroup("control", map[string][]byte{"n-1": member.PublicKey()},
		time.Unix(1, 0))
	if err != nil {
		t.Fatal(err)
	}
	secret, err := seal.NewSecret(key, "ca", []byte("seed"), time.Unix(1, 0))
	if err != nil {
		t.Fatal(err)
	}

	wrapped, err := seal.WrapForSnapshot(key, opening.PublicKey())
	if err != nil {
		t.Fatal(err)
	}
	opened, err := seal.OpenFromSnapshot(opening, "control", a.Version, wrapped)
	if err != nil {
		t.Fatal(err)
	}
	if got, err := seal.OpenSecret(opened, secret); err != nil || string(got) != "seed" {
		t.Errorf("OpenSecret with the group key from the snapshot = %q, %v; want \"seed\"", got, err)
	}

	for name, err := range map[string]error{
		"another key":     errorOf(seal.OpenFromSnapshot(stranger, "control", a.Version, wrapped)),
		"another name":    errorOf(seal.OpenFromSnapshot(opening, "proxies", a.Version, wrapped)),
		"another version": errorOf(seal.OpenFromSnapshot(opening, "control", a.Version+1, wrapped)),
		"a member's key":  errorOf(seal.OpenFromSnapshot(member, "control", a.Version, wrapped)),
	} {
		if !fault.Is(err, fault.Denied) {
			t.Errorf("%s: OpenFromSnapshot returned error %v, want Denied", name, err)
		}
	}

	if _, err := seal.WrapForSnapshot(key, []byte("short")); !fault.Is(err, fault.Invalid) {
		t.Errorf("WrapForSnapshot with a malformed public key: got error %v, want Invalid", err)
	}
	if _, err := seal.WrapForSnapshot(seal.GroupKey{}, opening.PublicKey()); !fault.Is(err, fault.Internal) {
		t.Errorf("WrapForSnapshot with a zero group key: got error %v, want Internal", err)
	}
}

func errorOf[A any](_ A, err error) error { return err }

func newSealingKey(t *testing.T) seal.SealingKey {
	t.Helper()
	k, err := seal.GenerateSealingKey()
	if err != nil {
		t.Fatal(err)
	}
	return k
}
