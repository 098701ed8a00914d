package state

import (
	"maps"
	"slices"

	"github.com/iapmesh/iapmesh/keyring"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// TokenRuleProto converts a provisioning key's token rule to its protobuf form. It returns nil if r is nil.
func TokenRuleProto(r *keyring.TokenRule) *iapmeshv1.TokenRule {
	if r == nil {
		return nil
	}
	p := &iapmeshv1.TokenRule{Issuer: r.Issuer, Keys: r.Keys, Ca: r.CA, Audience: r.Audience}
	for _, name := range slices.Sorted(maps.Keys(r.Claims)) {
		p.Claims = append(p.Claims, &iapmeshv1.TokenClaim{Name: name, Values: r.Claims[name]})
	}
	return p
}

// TokenRuleOf is the inverse of TokenRuleProto.
func TokenRuleOf(p *iapmeshv1.TokenRule) *keyring.TokenRule {
	if p == nil {
		return nil
	}
	r := &keyring.TokenRule{Issuer: p.Issuer, Keys: p.Keys, CA: p.Ca, Audience: p.Audience,
		Claims: make(map[string][]string, len(p.Claims))}
	for _, c := range p.Claims {
		r.Claims[c.Name] = c.Values
	}
	return r
}

func voucherProto(v *keyring.Voucher) *iapmeshv1.Voucher {
	if v == nil {
		return nil
	}
	return &iapmeshv1.Voucher{Issuer: v.Issuer, Subject: v.Subject, TokenDigest: v.Digest}
}

func voucherOf(p *iapmeshv1.Voucher) *keyring.Voucher {
	if p == nil {
		return nil
	}
	return &keyring.Voucher{Issuer: p.Issuer, Subject: p.Subject, Digest: p.TokenDigest}
}
