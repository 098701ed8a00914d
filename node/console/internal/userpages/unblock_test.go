package userpages

import (
	"fmt"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/console/internal/web/webtest"
)

func TestUnblockWarnsOfOtherBlocksWithSameEmail(t *testing.T) {
	t.Parallel()
	who := &identity.Identity{Subject: "sso/new", Email: "dave@example.com"}
	own := &keyring.Revocation{Kind: keyring.RevokeSubject, Value: who.Subject, Block: true}
	other := &keyring.Revocation{Kind: keyring.RevokeSubject, Value: "sso/old", Block: true,
		Addresses: keyring.BlockedAddresses("").With("sso/old", keyring.BlockedAddress{Email: who.Email})}

	r := webtest.NewRequest("/", nil, nil)
	r.View.Keyring.Revocations = keyring.NoRevocations()
	r.View.Keyring.Revocations[keyring.RevokeSubject][other.Value] = other

	for want, block := range map[string]*keyring.Revocation{
		"stays refused until you also unblock sso/old":  own,
		"the block of sso/old covers its email address": other,
	} {
		effects := unblockChoice(r, who, block).Effects
		if len(effects) != 3 || !strings.Contains(fmt.Sprint(effects), want) {
			t.Errorf("effects = %v, want one warning with %q", effects, want)
		}
	}
}
