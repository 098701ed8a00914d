package keyring_test

import (
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
)

func TestAdminCredentialExpiresRenewsAndIsRevoked(t *testing.T) {
	t.Parallel()
	a, err := keyring.NewAdmin("ana", keyring.Owner, public("ana"), now)
	if err != nil {
		t.Fatal(err)
	}

	end := now.Add(keyring.AdminLife)
	if err := a.Check(end.Add(59 * time.Second)); err != nil {
		t.Errorf("Check within the clock skew after expiry: got error %v, want none", err)
	}

	late := end.Add(time.Minute)
	wantRefusal(t, a.Check(late), fault.Denied, "expired")
	if _, err := keyring.RenewAdmin(a, late); !fault.Is(err, fault.Denied) {
		t.Errorf("RenewAdmin after expiry: got error %v, want Denied", err)
	}

	renewed, err := keyring.RenewAdmin(a, end)
	if err != nil || renewed.Check(late) != nil {
		t.Errorf("RenewAdmin at expiry: got error %v, and a later Check %v; want both to succeed", err, renewed.Check(late))
	}

	revoked, err := keyring.RevokeAdmin(renewed, "left", now.Add(time.Hour))
	if err != nil {
		t.Fatal(err)
	}
	wantRefusal(t, revoked.Check(now), fault.Denied, "revoked")
	if _, err := keyring.RenewAdmin(revoked, now); !fault.Is(err, fault.Denied) {
		t.Errorf("RenewAdmin of a revoked administrator: got error %v, want Denied", err)
	}
	if again, err := keyring.RevokeAdmin(revoked, "again", late); err != nil || again.Reason != "left" ||
		again.RevokedAt != revoked.RevokedAt {
		t.Errorf("second RevokeAdmin = %+v, %v; want the first reason and time kept", again, err)
	}

	if unset := (&keyring.Admin{}); !fault.Is(unset.Check(now), fault.Denied) {
		t.Error("Check of a record without an expiry did not return Denied, want it refused")
	}
}

func TestNewAdminRejectsInvalidNameOrKey(t *testing.T) {
	t.Parallel()
	if _, err := keyring.NewAdmin("ana@example.com", keyring.Owner, public("ana"), now); !fault.Is(err, fault.Invalid) {
		t.Errorf("NewAdmin with a name that is not valid in a SPIFFE ID: got error %v, want Invalid", err)
	}
	if _, err := keyring.NewAdmin("ana", keyring.Owner, nil, now); !fault.Is(err, fault.Invalid) {
		t.Errorf("NewAdmin without a key: got error %v, want Invalid", err)
	}
}

func TestOnlyOwnersMayRestore(t *testing.T) {
	t.Parallel()
	for _, role := range keyring.AdminRoles() {
		a, err := keyring.NewAdmin("ana", role, public("ana"), now)
		if err != nil {
			t.Fatal(err)
		}
		if err := a.MayRestore(now); fault.Is(err, fault.Denied) == (role == keyring.Owner) {
			t.Errorf("MayRestore for role %s: got error %v, want Denied for every role but owner", role, err)
		}
	}

	if _, err := keyring.NewAdmin("ana", "root", public("ana"), now); !fault.Is(err, fault.Invalid) {
		t.Errorf("NewAdmin with an unknown role: got error %v, want Invalid", err)
	}
}
