package keyring

import (
	"net/netip"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/names"
)

// validPurpose checks that a key is either for nodes or for a service, and does not mix the settings of both.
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

// CheckService returns Denied if the key cannot currently authenticate its service. It returns Unavailable if
// the key is a successor whose rotation is about to complete.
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

// CheckCall returns Denied if the key does not allow its service to call a node in the given region from the
// given source address.
func (k *Key) CheckCall(region string, source netip.Addr) error {
	f := JoinFacts{Region: region, SourceIP: source}
	if err := ruleRegions(k, &f); err != nil {
		return err
	}
	return ruleSourceCIDRs(k, &f)
}

// ServiceKeyNotice is how long before its expiry a service key should be replaced. Keys with a lifetime below
// minNoticedKeyLife get no warning, because they are meant to be temporary.
const (
	ServiceKeyNotice  = 7 * 24 * time.Hour
	minNoticedKeyLife = 4 * ServiceKeyNotice
)

// EndsSoon reports whether k is a service key that is about to expire and has not been replaced. Once it
// expires, the service's calls will be denied.
func (k *Key) EndsSoon(now time.Time) bool {
	return k.Service != "" && k.State == KeyActive && k.ExpiresAt.Sub(k.NotBefore) >= minNoticedKeyLife &&
		k.ExpiresAt.Sub(now) < ServiceKeyNotice
}

// CountsUntil returns when the key is expected to stop being valid: at its expiry time, or at the end of its
// rotation grace period if that is earlier.
func (k *Key) CountsUntil() time.Time {
	if k.State == KeyRetiring && k.GraceUntil.Before(k.ExpiresAt) {
		return k.GraceUntil
	}
	return k.ExpiresAt
}
