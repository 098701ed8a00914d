package keyring

import (
	"slices"
	"strconv"
	"strings"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/revision"
)

// The limits of a block.
const (
	MaxBlockedAddresses = 8
	MaxSpared           = 100 // accounts for one address. If more have it, it does not name one person
	maxAddress          = 512 // bytes
)

// BlockedAddress is a verified e-mail address of a blocked user. Other accounts that have it are refused,
// too, so the block still holds when the user gets another id (docs/decisions/0067).
type BlockedAddress struct {
	Email        string `json:"email"`
	AllProviders bool   `json:"all_providers,omitempty"` // false: only at the provider of the blocked account
	// Spared are other accounts that were known with the address. Without them, a user could lock a colleague
	// out by taking their address.
	Spared []string `json:"spared,omitempty"`
}

// Validate returns an error of kind Invalid if a block cannot hold the address.
func (a BlockedAddress) Validate() error {
	if a.Email == "" {
		return fault.New(fault.Invalid, "email: is empty")
	}
	if len(a.Spared) > MaxSpared {
		return fault.New(fault.Invalid, "%d other accounts have the address %.80q, but a block can "+
			"exempt at most %d",
			len(a.Spared), a.Email, MaxSpared)
	}
	for _, account := range a.Spared {
		if err := (identity.Identity{Subject: account}).Validate(); err != nil {
			return err
		}
	}
	return validText("email", a.Email, maxAddress)
}

// Matches reports whether the address, in the block of an account, refuses who.
func (a BlockedAddress) Matches(account string, who *identity.Identity) bool {
	return a.Email == strings.ToLower(who.Email) && a.reaches(account, who.Subject) &&
		!slices.Contains(a.Spared, who.Subject)
}

// reaches reports whether the address, in the block of an account, counts at the provider of another one.
func (a BlockedAddress) reaches(account, other string) bool {
	return a.AllProviders ||
		identity.Identity{Subject: account}.Provider() == identity.Identity{Subject: other}.Provider()
}

// includes reports whether a is the same address as b, at the same providers or more.
func (a BlockedAddress) includes(b BlockedAddress) bool {
	return a.Email == b.Email && (a.AllProviders || !b.AllProviders)
}

// covers reports whether a refuses everybody whom b refuses, in the block of an account.
func (a BlockedAddress) covers(account string, b BlockedAddress) bool {
	return a.includes(b) && !slices.ContainsFunc(a.Spared, func(other string) bool {
		return b.reaches(account, other) && !slices.Contains(b.Spared, other)
	})
}

// BlockedAddresses are the addresses of one block; empty: it has none. It is a string so that Revocation and
// Denial can be compared with ==. Make it with With. It has a line for each address, with tabs between the
// e-mail address, true or false for AllProviders, and the spared accounts.
type BlockedAddresses string

// List returns the addresses, sorted.
func (as BlockedAddresses) List() (list []BlockedAddress) {
	for line := range strings.Lines(string(as)) {
		fields := strings.Split(strings.TrimSuffix(line, "\n"), "\t")
		if len(fields) < 2 {
			continue
		}
		list = append(list, BlockedAddress{Email: fields[0], AllProviders: fields[1] == "true",
			Spared: append([]string(nil), fields[2:]...)})
	}
	return list
}

// With returns the addresses of the block of an account, after more were added. They refuse everybody whom
// either did. It leaves out an address that is not valid, and new ones beyond MaxBlockedAddresses.
func (as BlockedAddresses) With(account string, more ...BlockedAddress) BlockedAddresses {
	if len(more) == 0 || !isUser(RevokeSubject, account) {
		return as
	}
	list := as.List()
	for _, a := range more {
		a.Email = strings.ToLower(a.Email)
		a.Spared = slices.Compact(slices.Sorted(slices.Values(a.Spared)))
		covered := slices.ContainsFunc(list, func(have BlockedAddress) bool { return have.covers(account, a) })
		if covered || a.Validate() != nil {
			continue
		}
		list = slices.DeleteFunc(list, func(have BlockedAddress) bool { return a.covers(account, have) })
		if len(list) < MaxBlockedAddresses {
			list = append(list, a)
		}
	}
	lines := make([]string, len(list))
	for i, a := range list {
		fields := append([]string{a.Email, strconv.FormatBool(a.AllProviders)}, a.Spared...)
		lines[i] = strings.Join(fields, "\t") + "\n"
	}
	slices.Sort(lines)
	return BlockedAddresses(strings.Join(lines, ""))
}

// Include reports whether all of the others are among the addresses, at the same providers or more. It does
// not compare whom they spare: the leader may know more accounts than whoever asked for the block.
func (as BlockedAddresses) Include(others ...BlockedAddress) bool {
	list := as.List()
	for _, b := range others {
		b.Email = strings.ToLower(b.Email)
		if !slices.ContainsFunc(list, func(a BlockedAddress) bool { return a.includes(b) }) {
			return false
		}
	}
	return true
}

// Refuses reports whether the revocation is for a user: by their account, or by their verified address.
func (r *Revocation) Refuses(who *identity.Identity) bool {
	return r.Kind == RevokeSubject && (r.Value == who.Subject || slices.ContainsFunc(r.Addresses.List(),
		func(a BlockedAddress) bool { return a.Matches(r.Value, who) }))
}

// blockedAddresses are the addresses, unless the block was lifted.
func (r *Revocation) blockedAddresses() BlockedAddresses {
	if !r.Block {
		return ""
	}
	return r.Addresses
}

// indexAddresses lists the revocations that have each e-mail address.
func indexAddresses(users map[string]*Revocation) map[string][]*Revocation {
	index := map[string][]*Revocation{}
	for _, r := range users {
		for line := range strings.Lines(string(r.Addresses)) {
			email, _, _ := strings.Cut(line, "\t")
			index[email] = append(index[email], r)
		}
	}
	return index
}

// BlockOf returns the block that keeps a user or a service out; nil if none does.
func (s *Snapshot) BlockOf(who *identity.Identity) *Revocation {
	if r := s.Blocked(who.Subject); r != nil {
		return r
	}
	for _, r := range s.withAddressOf(who) {
		if r.Block && r.Refuses(who) {
			return r
		}
	}
	return nil
}

// RevocationOf returns the revocation that refuses a user's session with that id, minted at a revision; nil
// if none does. It may be that of the session's device.
func (s *Snapshot) RevocationOf(who *identity.Identity, id string, minted revision.Revision) *Revocation {
	if r := s.Revoked(id, who.Subject, minted); r != nil {
		return r
	}
	for _, r := range s.withAddressOf(who) {
		if s.ends(r, minted) && r.Refuses(who) {
			return r
		}
	}
	return s.deviceRevocation(who.Device, minted)
}

func (s *Snapshot) withAddressOf(who *identity.Identity) []*Revocation {
	if len(s.byAddress) == 0 {
		return nil
	}
	return s.byAddress[strings.ToLower(who.Email)]
}
