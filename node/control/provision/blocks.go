package provision

import (
	"context"
	"encoding/json"
	"fmt"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/diag/finding"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// blocksUser reports whether req blocks a human user. Unlike services, users can have email addresses.
func blocksUser(req *iapmeshv1.RevokeRequest) bool {
	return req.Block && req.Target == iapmeshv1.RevokeTarget_REVOKE_TARGET_USER &&
		!strings.HasPrefix(req.Value, identity.ServiceProvider+"/")
}

// replacedBlock returns a warning if the target of req was already blocked. The block then stays in force,
// but keyring.MergeRevocation gives it the time, the author and any reason of req. Repeating a block is not
// an error, because that is how an administrator adds an address or retries.
func replacedBlock(before *state.View, req *iapmeshv1.RevokeRequest, target string) finding.List {
	kind, object := keyring.RevokeSubject, diag.User.Ref(target)
	if namesDevice(req) {
		kind, object = keyring.RevokeDevice, diag.Device.Ref(target)
	} else if req.Target != iapmeshv1.RevokeTarget_REVOKE_TARGET_USER {
		return nil
	}

	old := before.Keyring.Revocations[kind][target]
	if old == nil || !old.Block {
		return nil
	}

	text := fmt.Sprintf("%s was already blocked by %s at %s", target, old.By, phrase.Time(old.At))
	if old.Reason != "" {
		text += fmt.Sprintf(" with the reason %q", old.Reason)
	}
	replaced := "time and author"
	if req.Reason != "" && req.Reason != old.Reason {
		replaced = "time, author and reason"
	}
	text += ". The block stays in force, with the " + replaced + " of this revocation. The audit log keeps both"
	return finding.List{finding.New(diag.FindingNotice, text, object)}
}

func checkAddresses(req *iapmeshv1.RevokeRequest) error {
	switch {
	case len(req.Addresses) == 0:
		return nil
	case !blocksUser(req) || req.AccountOnly:
		return fault.New(fault.Invalid, "addresses: only valid when blocking a user without account_only")
	case len(req.Addresses) > keyring.MaxBlockedAddresses:
		return fault.New(fault.Invalid, "addresses: got %d, expected at most %d", len(req.Addresses),
			keyring.MaxBlockedAddresses)
	}

	for _, a := range req.Addresses {
		if a.Email == "" {
			continue
		}
		if err := (keyring.BlockedAddress{Email: a.Email, Spared: a.Spared}).Validate(); err != nil {
			return err
		}
	}
	return nil
}

// withAddresses returns req with every email address that the block should cover: the requested addresses,
// the address from the account's last sign-in, and the addresses of any earlier block. Other accounts known
// to share an address are exempted (spared). A problem with an address never prevents the account from being
// blocked. Instead, the warnings report which addresses were left out.
func (s *Service) withAddresses(
	ctx context.Context, req *iapmeshv1.RevokeRequest,
) (_ *iapmeshv1.RevokeRequest, warnings finding.List, err error) {
	if err := checkAddresses(req); err != nil || !blocksUser(req) || req.AccountOnly {
		return req, nil, err
	}
	if _, err := s.View(); err != nil {
		return nil, nil, err
	}
	req = proto.CloneOf(req)

	// Use only committed state. A signed denial pending on this node does not list any spared accounts yet.
	earlier := s.Source.Followed().Keyring.BlockOf(&identity.Identity{Subject: req.Value})
	names := []string{req.Value}
	for _, a := range wantedAddresses(req, nil, earlier) {
		names = append(names, a.Email)
	}
	known, err := s.RelatedUsers(ctx, names...)
	if err != nil {
		req.Addresses = nil
		text := "the block includes no email address, because the mesh cannot tell who else uses it: " + err.Error()
		return req, finding.List{finding.New(diag.FindingBlockBypass, text, diag.User.Ref(req.Value))}, nil
	}

	var addresses keyring.BlockedAddresses
	for _, a := range wantedAddresses(req, known, earlier) {
		for _, who := range known {
			if who.Subject != req.Value && strings.ToLower(who.Email) == a.Email {
				a.Spared = append(a.Spared, who.Subject)
			}
		}
		a.Spared = slices.DeleteFunc(slices.Compact(slices.Sorted(slices.Values(a.Spared))),
			func(other string) bool {
				return earlier != nil && earlier.Refuses(&identity.Identity{Subject: other, Email: a.Email})
			})
		if err := a.Validate(); err != nil {
			text := fmt.Sprintf("the block does not include the address %.80q: %v", a.Email, err)
			warnings = append(warnings, finding.New(diag.FindingBlockBypass, text, diag.User.Ref(req.Value)))
		}
		addresses = addresses.With(req.Value, a)
	}

	req.Addresses = state.BlockedAddressesProto(addresses)
	return req, warnings, nil
}

// wantedAddresses returns one entry for each email address that a block should cover. earlier may be nil.
func wantedAddresses(
	req *iapmeshv1.RevokeRequest, known []identity.Identity, earlier *keyring.Revocation,
) (wanted []keyring.BlockedAddress) {
	add := func(email string, spared []string) {
		email = strings.ToLower(email)
		i := slices.IndexFunc(wanted, func(a keyring.BlockedAddress) bool { return a.Email == email })
		switch {
		case i >= 0:
			wanted[i].Spared = slices.Concat(wanted[i].Spared, spared)
		case email != "":
			wanted = append(wanted, keyring.BlockedAddress{Email: email, AllProviders: true, Spared: spared})
		}
	}

	for _, a := range req.Addresses {
		add(a.Email, a.Spared)
	}
	for _, who := range known {
		if who.Subject == req.Value {
			add(who.Email, nil)
		}
	}
	if earlier != nil {
		for _, a := range earlier.Addresses.List() {
			add(a.Email, a.Spared) // spared accounts stay spared, even without a recent sign-in
		}
	}

	return wanted
}

// revokeRequestFor builds the request that commits the denial of a session, user, device, node or signing
// key. A block that the mesh lost is restored unchanged. A signed block is extended with the user's known
// addresses, as if an administrator had just requested it.
func (s *Service) revokeRequestFor(
	ctx context.Context, target iapmeshv1.RevokeTarget, d *keyring.Denial, signed *keyring.SignedDenial,
) (*iapmeshv1.RevokeRequest, error) {
	req := &iapmeshv1.RevokeRequest{Target: target, Value: d.Value, Block: d.Block, Reason: d.Reason}
	if !blocksUser(req) {
		return req, nil
	}

	req.Addresses = state.BlockedAddressesProto(d.Addresses)
	if signed == nil || signed.AccountOnly {
		return req, nil
	}

	req, _, err := s.withAddresses(ctx, req)
	if err != nil {
		return nil, err
	}

	addresses := state.BlockedAddressesOf(d.Value, req.Addresses)
	for _, a := range d.Addresses.List() {
		// Nodes already block this address, and would keep resubmitting the denial if it were omitted.
		if !addresses.Include(a) {
			addresses = addresses.With(d.Value, a)
		}
	}

	req.Addresses = state.BlockedAddressesProto(addresses)
	return req, nil
}

// addressesDetail encodes a block's email addresses for the audit log. A restore reads the addresses back
// from the log.
func addressesDetail(addresses keyring.BlockedAddresses) string {
	text, _ := json.Marshal(addresses.List()) // cannot fail for strings and booleans
	return string(text)
}
