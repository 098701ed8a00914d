// Package blockaddr decides which email addresses the CLI and the console include when they block a user.
package blockaddr

import (
	"maps"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/internal/identity"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// Lookup finds the known accounts that have an ID or email address, and returns their identities.
type Lookup func(user string) []identity.Identity

// OrLastSignIn returns addresses, or if there are none, an entry that stands for the address of the account's
// last sign-in. Without that entry, a leader of release 0.8 would block the address at one provider only.
func OrLastSignIn(addresses []*iapmeshv1.BlockedAddress) []*iapmeshv1.BlockedAddress {
	if len(addresses) > 0 {
		return addresses
	}
	return []*iapmeshv1.BlockedAddress{{AllProviders: true}}
}

// For returns the addresses to block: the requested addresses and the account's own. Each address exempts the
// other accounts that are known to use it, so that a user cannot lock out a colleague by claiming their
// address.
func For(account string, requested []*iapmeshv1.BlockedAddress, lookup Lookup) []*iapmeshv1.BlockedAddress {
	emails := map[string]bool{}
	for _, a := range requested {
		emails[strings.ToLower(a.Email)] = true
	}
	for _, who := range lookup(account) {
		emails[strings.ToLower(who.Email)] = true
	}
	delete(emails, "")

	var addresses []*iapmeshv1.BlockedAddress
	for _, email := range slices.Sorted(maps.Keys(emails)) {
		others := map[string]bool{}
		for _, who := range lookup(email) {
			others[who.Subject] = true
		}
		delete(others, account)

		addresses = append(addresses, &iapmeshv1.BlockedAddress{Email: email, AllProviders: true,
			Spared: slices.Sorted(maps.Keys(others))})
	}
	return addresses
}
