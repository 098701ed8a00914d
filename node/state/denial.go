package state

import (
	"crypto/ed25519"

	"google.golang.org/protobuf/proto"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// MaxSignedDenial is the maximum size of a signed denial, in bytes. It must fit in one gossip message.
const MaxSignedDenial = 1024

// SignDenial signs a denial with an administrator's key and returns its wire format: the signature followed
// by the encoded SignedDenial.
func SignDenial(d keyring.SignedDenial, key ed25519.PrivateKey) ([]byte, error) {
	body, err := proto.MarshalOptions{Deterministic: true}.Marshal(&iapmeshv1.SignedDenial{
		MeshId: d.Mesh, Epoch: d.Epoch, Kind: string(d.Kind), Value: d.Value, Block: d.Block, Reason: d.Reason,
		By: d.By, At: Stamp(d.At), Nonce: d.Nonce,
		Addresses: BlockedAddressesProto(d.Addresses), AccountOnly: d.AccountOnly,
	})
	if err != nil {
		return nil, fault.New(fault.Invalid, "sign a denial: %w", err)
	}
	out := append(keyring.SignDenial(key, body), body...)
	if _, err := ParseDenial(out); err != nil {
		return nil, err
	}
	return out, nil
}

// ParseDenial parses the output of SignDenial. It does not verify the signature; use
// keyring.Snapshot.CheckDenial for that. It returns Invalid if b is malformed.
func ParseDenial(b []byte) (*keyring.SignedDenial, error) {
	if len(b) <= ed25519.SignatureSize || len(b) > MaxSignedDenial {
		return nil, fault.New(fault.Invalid,
			"denial: %d bytes, expected more than %d and at most %d: shorten the reason", len(b),
			ed25519.SignatureSize,
			MaxSignedDenial)
	}

	signature, body := b[:ed25519.SignatureSize], b[ed25519.SignatureSize:]
	var p iapmeshv1.SignedDenial
	if err := proto.Unmarshal(body, &p); err != nil {
		return nil, fault.New(fault.Invalid, "denial: %w", err)
	}
	if !p.GetAt().IsValid() {
		return nil, fault.New(fault.Invalid, "denial: the signing time is missing")
	}

	d := &keyring.SignedDenial{
		Denial: keyring.Denial{Kind: keyring.DenialKind(p.Kind), Value: p.Value, Block: p.Block, Reason: p.Reason,
			By: p.By, At: Time(p.At), Addresses: BlockedAddressesOf(p.Value, p.Addresses)},
		Mesh: p.MeshId, Epoch: p.Epoch, Nonce: p.Nonce, Body: body, Signature: signature,
		AccountOnly: p.AccountOnly,
	}

	if err := d.Validate(); err != nil {
		return nil, err
	}
	return d, nil
}

// BlockedAddressesProto converts the email addresses of a block to their protobuf form.
func BlockedAddressesProto(as keyring.BlockedAddresses) (out []*iapmeshv1.BlockedAddress) {
	for _, a := range as.List() {
		out = append(out, &iapmeshv1.BlockedAddress{Email: a.Email, AllProviders: a.AllProviders, Spared: a.Spared})
	}
	return out
}

// BlockedAddressesOf decodes the email addresses of a block on the given account.
func BlockedAddressesOf(account string, ps []*iapmeshv1.BlockedAddress) (out keyring.BlockedAddresses) {
	for _, p := range ps[:min(len(ps), keyring.MaxBlockedAddresses)] {
		out = out.With(account,
			keyring.BlockedAddress{Email: p.GetEmail(), AllProviders: p.GetAllProviders(), Spared: p.GetSpared()})
	}
	return out
}
