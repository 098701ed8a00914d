package keyring_test

import (
	"math/rand/v2"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/keyring"
)

const blockedAccount, blockedEmail = "corp/ana", "ana@example.com"

func blockWith(addresses ...keyring.BlockedAddress) keyring.Revocation {
	return keyring.Revocation{Kind: keyring.RevokeSubject, Value: blockedAccount, Block: true,
		Addresses: keyring.BlockedAddresses("").With(blockedAccount, addresses...)}
}

func snapshotWith(r keyring.Revocation) *keyring.Snapshot {
	return keyring.NewSnapshot(r.Revision, keyring.Contents{
		Revocations: map[keyring.RevocationKind]map[string]*keyring.Revocation{keyring.RevokeSubject: {r.Value: &r}}})
}

func TestEmailBlockMatchesVerifiedAddressAtAllProviders(t *testing.T) {
	t.Parallel()
	for name, tc := range map[string]struct {
		who  identity.Identity
		want bool
	}{
		"the account":        {identity.Identity{Subject: blockedAccount}, true},
		"a new id":           {identity.Identity{Subject: "corp/7", Email: blockedEmail}, true},
		"other letter case":  {identity.Identity{Subject: "corp/7", Email: "ANA@example.com"}, true},
		"another provider":   {identity.Identity{Subject: "corp2/7", Email: blockedEmail}, true},
		"a spared colleague": {identity.Identity{Subject: "corp/bob", Email: blockedEmail}, false},
		"spared elsewhere":   {identity.Identity{Subject: "corp2/bob", Email: blockedEmail}, false},
		"not verified":       {identity.Identity{Subject: "corp/7", UnverifiedEmail: blockedEmail}, false},
		"another address":    {identity.Identity{Subject: "corp/7", Email: "x" + blockedEmail}, false},
	} {
		for _, all := range []bool{false, true} { // release 0.8 stored both
			s := snapshotWith(blockWith(
				keyring.BlockedAddress{Email: "Ana@Example.com", AllProviders: all,
					Spared: []string{"corp/bob", "corp2/bob"}}))
			signIn, session := s.BlockOf(&tc.who), s.RevocationOf(&tc.who, "id", revision.Revision{Epoch: 9})
			if (signIn != nil) != tc.want || (session != nil) != tc.want {
				t.Errorf("%s (all providers = %t): BlockOf = %v, RevocationOf = %v; want refused = %t",
					name, all, signIn, session, tc.want)
			}
		}
	}
}

func TestLiftingAddressBlockKeepsSessionsRevoked(t *testing.T) {
	t.Parallel()
	who := &identity.Identity{Subject: "corp/7", Email: blockedEmail}
	lifted, err := keyring.LiftRevocation(blockWith(keyring.BlockedAddress{Email: blockedEmail}), "admin/a", time.Now())
	if err != nil {
		t.Fatal(err)
	}
	lifted.Revision = revision.Revision{Epoch: 1, Index: 5}
	s := snapshotWith(lifted)

	if s.BlockOf(who) != nil || s.RevocationOf(who, "", lifted.Revision) != nil {
		t.Error("the user is still refused after the block was lifted, want new sign-ins allowed")
	}
	if s.RevocationOf(who, "", revision.Revision{Epoch: 1, Index: 4}) == nil {
		t.Error("a session from before the lift is valid again, want it to stay revoked")
	}
	if again := keyring.MergeRevocation(lifted, blockWith()); again.Addresses != "" {
		t.Errorf("addresses of a new account-only block = %q, want none", again.Addresses)
	}
}

func TestRepeatedBlockKeepsReasonUnlessItHasOne(t *testing.T) {
	t.Parallel()
	old := blockWith()
	old.Reason = "left the company"

	for reason, want := range map[string]string{"": old.Reason, "stolen laptop": "stolen laptop"} {
		next := blockWith()
		next.Reason = reason
		if got := keyring.MergeRevocation(old, next).Reason; got != want {
			t.Errorf("reason after a second block with the reason %q = %q, want %q", reason, got, want)
		}
	}
}

// Two blocks of one account are merged by a repeated command, a signed denial or a restore. The result must
// refuse exactly the users whom either block refuses.
func TestMergedBlocksCoverBothOriginals(t *testing.T) {
	t.Parallel()
	random := rand.New(rand.NewPCG(1, 2))
	accounts, emails := []string{"corp/1", "corp/2", "other/1"}, []string{blockedEmail, "a@example.org"}
	block := func() keyring.Revocation {
		addresses := make([]keyring.BlockedAddress, random.IntN(3))
		for i := range addresses {
			from := random.IntN(3)
			addresses[i] = keyring.BlockedAddress{Email: emails[random.IntN(2)], AllProviders: random.IntN(2) == 0,
				Spared: accounts[from : from+random.IntN(4-from)]}
		}
		return blockWith(addresses...)
	}

	restore := func(present *keyring.Contents, old keyring.Contents, denials []keyring.Denial) *keyring.Snapshot {
		return keyring.NewSnapshot(revision.Revision{}, keyring.PlanRestore(keyring.RestoreFacts{Present: present,
			Snapshot: &old, Denials: denials, Restoration: &keyring.Restoration{}, Now: time.Now()}).Contents)
	}

	for range 300 {
		a, b := block(), block()
		sa, sb := snapshotWith(a), snapshotWith(b)
		denial, signed := sb.Denials()[0], sa.Contents
		signed.Deny([]*keyring.SignedDenial{{Denial: denial}}, revision.Revision{})
		for how, merged := range map[string]*keyring.Snapshot{
			"repeated": snapshotWith(keyring.MergeRevocation(a, b)),
			"signed":   keyring.NewSnapshot(revision.Revision{}, signed),
			"restored": restore(&sa.Contents, sb.Contents, nil),
			"reported": restore(nil, sa.Contents, sb.Denials()),
		} {
			if !merged.Refuses(&denial) {
				t.Fatalf("%s: the merge of %q and %q does not cover the second block's denial, want it covered",
					how, a.Addresses, b.Addresses)
			}
			for i := range len(accounts) * len(emails) {
				who := &identity.Identity{Subject: accounts[i/2], Email: emails[i%2]}
				if want := a.Refuses(who) || b.Refuses(who); (merged.BlockOf(who) != nil) != want {
					t.Fatalf("%s: wrong result for the merge of %q and %q: want %v refused = %t",
						how, a.Addresses, b.Addresses, who, want)
				}
			}
		}
	}

	withAddress := snapshotWith(blockWith(keyring.BlockedAddress{Email: blockedEmail})).Denials()[0]
	if snapshotWith(blockWith()).Refuses(&withAddress) {
		t.Error("an account-only block covers a denial that also blocks an address, want it not covered")
	}
}
