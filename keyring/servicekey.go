package keyring

import (
	"net/netip"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/names"
)

// validPurpose refuses a key that is neither for nodes alone nor for a service alone.
func validPurpose(r *KeyRequest) error {
	if r.Service == "" {
		return validRoles("grants", r.Grants)
	}
	switch {
	case len(r.Grants) > 0:
		return fault.New(fault.Invalid, "grants: nodes cannot join with a service key: omit either the grants "+
			"or the service")
	case r.MaxUses != nil && *r.MaxUses != 0:
		return fault.New(fault.Invalid, "max_uses: limits how many nodes can join, so it cannot be set on "+
			"a service key")
	case r.ReplaceAfter != 0:
		return fault.New(fault.Invalid, "replace_after: applies only to nodes, so it cannot be set on "+
			"a service key")
	case r.MaxActive != 0:
		return fault.New(fault.Invalid, "max_active: limits how many nodes are active, so it cannot be set on "+
			"a service key")
	}
	return names.Valid("service", r.Service)
}

// CheckService says why nothing that the key signs for its service counts now: Denied; or Unavailable, if the
// key replaces another one in a moment.
func (k *Key) CheckService(now time.Time) error {
	if k.Service == "" {
		return refuse(k, "it is for nodes, not for a service")
	}
	f := JoinFacts{Now: now}
	for _, rule := range []func(*Key, *JoinFacts) error{ruleToken, ruleState, ruleNotBefore, ruleExpiresAt} {
		if err := rule(k, &f); err != nil {
			return err
		}
	}
	return nil
}

// CheckCall says why the key's service may not call from an address, at a node of a region: Denied.
func (k *Key) CheckCall(region string, source netip.Addr) error {
	f := JoinFacts{Region: region, SourceIP: source}
	if err := ruleRegions(k, &f); err != nil {
		return err
	}
	return ruleSourceCIDRs(k, &f)
}

// How long before a service's key expires somebody should replace it, and how long a key must live for that:
// a shorter one is meant to end.
const (
	ServiceKeyNotice  = 7 * 24 * time.Hour
	minNoticedKeyLife = 4 * ServiceKeyNotice
)

// EndsSoon reports whether a service's key expires soon, and nobody has replaced it. Then the service's calls
// are refused.
func (k *Key) EndsSoon(now time.Time) bool {
	return k.Service != "" && k.State == KeyActive && k.ExpiresAt.Sub(k.NotBefore) >= minNoticedKeyLife &&
		k.ExpiresAt.Sub(now) < ServiceKeyNotice
}

// CountsUntil is when the key ends, as far as it is known: it expires, or the grace period of its rotation is
// over.
func (k *Key) CountsUntil() time.Time {
	if k.State == KeyRetiring && k.GraceUntil.Before(k.ExpiresAt) {
		return k.GraceUntil
	}
	return k.ExpiresAt
}
