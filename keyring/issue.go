package keyring

import (
	"cmp"
	"crypto/ed25519"
	"net/netip"
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/names"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
)

// Defaults and limits for a provisioning key's scope and lifetime.
const (
	DefaultKeyTTL        = 24 * time.Hour
	DefaultServiceKeyTTL = 90 * 24 * time.Hour
	MaxKeyTTL            = 366 * 24 * time.Hour
	MaxGrace             = 30 * 24 * time.Hour
	MaxKeyRegions        = 64
	MaxSourceCIDRs       = 64
)

// BootstrapUses is the number of uses allowed for a new mesh's bootstrap key.
const BootstrapUses = 16

// KeyRequest holds the parameters for a new provisioning key. TTL defaults to 24 hours and MaxUses to one
// use. For a service key, the defaults are 90 days and unlimited uses.
type KeyRequest struct {
	PublicKey     ed25519.PublicKey
	Name          string // for a service key, defaults to the service name
	Grants        []Role
	Service       string   // mutually exclusive with Grants; see Key.Service
	Regions       []string // empty allows any region
	RouteSelector string   // empty selects every route
	Private       bool     // requires Regions, RouteSelector and only the proxy role
	SourceCIDRs   []netip.Prefix
	Token         *TokenRule // must have its audience set; see TokenRule.For
	NotBefore     time.Time  // defaults to Now
	TTL           time.Duration
	MaxUses       *uint32       // nil selects the default; 0 means unlimited
	MaxActive     uint32        // 0 means unlimited
	ReplaceAfter  time.Duration // see Key.ReplaceAfter
	LeaveAfter    time.Duration // see Key.LeaveAfter
	Pending       bool          // keep the key pending until an operator activates it
	NeedsApproval bool          // keep the key pending until another administrator approves it
	By            string
	Now           time.Time
}

// BootstrapRequest returns the request for the bootstrap key, which a new mesh prints once. The key grants
// the control and proxy roles, allows 16 uses and lasts 24 hours.
func BootstrapRequest(pub ed25519.PublicKey, by string, now time.Time) KeyRequest {
	uses := uint32(BootstrapUses)
	return KeyRequest{
		PublicKey: pub, Name: "bootstrap", Grants: []Role{RoleControl, RoleProxy}, MaxUses: &uses, By: by, Now: now,
	}
}

// IssueKey returns the record for a new provisioning key. The key is active unless the request sets Pending
// or NeedsApproval. A bad request yields an Invalid error that names the field.
func IssueKey(r KeyRequest) (Key, error) {
	uses, ttl := uint32(1), DefaultKeyTTL
	if r.Service != "" {
		r.Name, uses, ttl = cmp.Or(r.Name, r.Service), 0, DefaultServiceKeyTTL
	}

	if err := validKeyRequest(r); err != nil {
		return Key{}, err
	}

	k := Key{
		ID:            KeyID(r.PublicKey),
		Name:          r.Name,
		PublicKey:     slices.Clone(r.PublicKey),
		Grants:        slices.Sorted(slices.Values(r.Grants)),
		Service:       r.Service,
		Regions:       slices.Compact(slices.Sorted(slices.Values(r.Regions))),
		RouteSelector: r.RouteSelector,
		Private:       r.Private,
		Token:         r.Token,
		NotBefore:     r.Now,
		MaxUses:       uses,
		MaxActive:     r.MaxActive,
		ReplaceAfter:  r.ReplaceAfter,
		LeaveAfter:    r.LeaveAfter,
		State:         KeyActive,
		CreatedBy:     r.By,
		CreatedAt:     r.Now,
	}

	for _, p := range r.SourceCIDRs {
		plain, err := plainPrefix(p)
		if err != nil {
			return Key{}, err
		}
		k.SourceCIDRs = append(k.SourceCIDRs, plain)
	}

	if !r.NotBefore.IsZero() {
		k.NotBefore = r.NotBefore
	}
	k.ExpiresAt = k.NotBefore.Add(cmp.Or(r.TTL, ttl))
	if !k.ExpiresAt.After(r.Now) {
		return Key{}, fault.New(fault.Invalid, "key %s: not_before and ttl: it would expire at %s, before it "+
			"is issued",
			k.ID, phrase.Time(k.ExpiresAt))
	}

	if r.MaxUses != nil {
		k.MaxUses = *r.MaxUses
	}
	if r.Pending || r.NeedsApproval {
		k.State, k.NeedsApproval = KeyPending, r.NeedsApproval
	}
	return k, nil
}

func validKeyRequest(r KeyRequest) error {
	if err := validPublicKey("public_key", r.PublicKey); err != nil {
		return err
	}
	if lowOrder(r.PublicKey) {
		return fault.New(fault.Invalid,
			"public_key: the key is weak (a low-order point), so anyone could forge its signatures. "+
				"Generate another key")
	}

	if err := names.Valid("name", r.Name); err != nil {
		return err
	}
	if err := cmp.Or(validPrivate(&r), validPurpose(&r), validLeaveAfter(&r)); err != nil {
		return err
	}
	if err := validTokenRule(&r); err != nil {
		return err
	}

	if len(r.Regions) > MaxKeyRegions {
		return fault.New(fault.Invalid, "regions: too many (%d; the limit is %d)", len(r.Regions), MaxKeyRegions)
	}
	for _, region := range r.Regions {
		if err := names.ValidRegion(region); err != nil {
			return err
		}
	}

	if err := validSelector(r.RouteSelector); err != nil {
		return err
	}
	if len(r.SourceCIDRs) > MaxSourceCIDRs {
		return fault.New(fault.Invalid, "source_cidrs: too many (%d; the limit is %d)", len(r.SourceCIDRs),
			MaxSourceCIDRs)
	}

	switch {
	case r.Now.IsZero():
		return fault.New(fault.Invalid, "now: is required")
	case r.TTL < 0 || r.TTL > MaxKeyTTL:
		return fault.New(fault.Invalid, "ttl: %v: must be positive, and at most %v", r.TTL, MaxKeyTTL)
	case r.ReplaceAfter != 0 && (r.ReplaceAfter < MinReplaceAfter || r.ReplaceAfter > LeftAfter):
		return fault.New(fault.Invalid, "replace_after: %v: must be between %v and %v", r.ReplaceAfter,
			MinReplaceAfter, LeftAfter)
	case r.NotBefore.After(r.Now.Add(MaxKeyTTL)):
		return fault.New(fault.Invalid, "not_before: %s is more than %v in the future", phrase.Time(r.NotBefore),
			MaxKeyTTL)
	}
	return validText("created_by", r.By, MaxBy)
}

// plainPrefix masks p and converts an IPv4-mapped IPv6 prefix to IPv4, because source addresses are unmapped
// in the same way before they are compared.
func plainPrefix(p netip.Prefix) (netip.Prefix, error) {
	if !p.IsValid() {
		return p, fault.New(fault.Invalid, "source_cidrs: contains a value that is not a CIDR")
	}
	if p.Addr().Is4In6() {
		if p.Bits() < 96 {
			return p, fault.New(fault.Invalid, "source_cidrs: %s: write IPv4 and IPv6 ranges separately", p)
		}
		p = netip.PrefixFrom(p.Addr().Unmap(), p.Bits()-96)
	}
	return p.Masked(), nil
}
