package keyring

import (
	"errors"
	"fmt"
	"math"
	"net/netip"
	"slices"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/names"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
)

// JoinFacts describes a node's join request, which is checked against the scope of the provisioning key.
type JoinFacts struct {
	Now        time.Time
	Node, Name string // ID and name of the joining node, recorded in Key.RecentUses
	Roles      []Role
	Region     string
	SourceIP   netip.Addr
	// ActiveNodes is the number of nodes that currently count toward the key's MaxActive limit. See
	// Snapshot.CountActive.
	ActiveNodes int
	// Voucher identifies a token that was verified against the key's token rule and has not admitted any other
	// node.
	Voucher *Voucher
}

// AdmitJoin checks a join against the key's rules and consumes one use of the key. If a rule refuses the
// join, the error names that rule. The error is Exhausted for the limits on uses and active nodes, and Denied
// otherwise.
//
// The caller must first verify the signatures and handle a retried join with ResumeJoin. It must then commit
// the returned key together with the node, guarded by the key's revision.
func AdmitJoin(k Key, f JoinFacts) (Key, error) {
	if err := validRoles("roles", f.Roles); err != nil {
		return k, err
	}
	if err := names.ValidRegion(f.Region); err != nil {
		return k, err
	}

	for _, rule := range []func(*Key, *JoinFacts) error{
		ruleToken, ruleState, ruleNotBefore, ruleExpiresAt, ruleMaxUses, ruleGrants, ruleRegions,
		ruleSourceCIDRs, ruleMaxActive,
	} {
		if err := rule(&k, &f); err != nil {
			return k, err
		}
	}

	if k.Uses < math.MaxUint32 {
		k.Uses++
	}
	k.RecentUses = append(slices.Clone(k.RecentUses), Use{Node: f.Node, Name: f.Name, At: f.Now})
	if extra := len(k.RecentUses) - MaxRecentUses; extra > 0 {
		k.RecentUses = k.RecentUses[extra:]
	}
	if k.State == KeyActive && k.usedUp() {
		k.State = KeyExhausted
	}
	return k, nil
}

// ErrNotYetActive is returned for a join with a new key whose rotation has not completed yet. A retry will
// succeed shortly.
var ErrNotYetActive = errors.New("it becomes active in a moment")

func (k *Key) usedUp() bool { return k.MaxUses != 0 && k.Uses >= k.MaxUses }

// over reports whether t is set and has definitely passed, allowing for clock skew.
func over(t, now time.Time) bool { return !t.IsZero() && !now.Before(t.Add(Skew)) }

func refuse(k *Key, format string, args ...any) error {
	return fault.About(fault.New(fault.Denied, "key %s: %w", k.ID, fmt.Errorf(format, args...)),
		diag.Key.Ref(k.ID))
}

func ruleState(k *Key, f *JoinFacts) error {
	switch k.State {
	case KeyActive:
		return nil
	case KeyExhausted:
		return exhausted(k)
	case KeyExpired:
		return refuse(k, "expired at %s", phrase.Time(k.ExpiresAt))
	case KeyRetiring:
		if over(k.GraceUntil, f.Now) {
			return refuse(k, "rotated: its grace ended at %s; use its successor %s",
				phrase.Time(k.GraceUntil), k.Successor)
		}
		return nil
	case KeyRetired:
		return refuse(k, "retired: use its successor %s", k.Successor)
	case KeyRevoked:
		return refuse(k, "revoked at %s", phrase.Time(k.RevokedAt))
	case KeySuspended:
		return refuse(k, "suspended by an operator")
	case KeyPending:
		if k.AwaitsApproval() {
			return refuseUnapproved(k)
		}
		if k.Proposed() { // The joining node read the key from where the rotator just stored it.
			return fault.New(fault.Unavailable, "key %s: %w and replaces key %s: try again", k.ID, ErrNotYetActive,
				k.Predecessor)
		}
		return refuse(k, "pending: an operator has yet to activate it")
	}
	return refuse(k, "in unknown state %q", string(k.State))
}

func ruleNotBefore(k *Key, f *JoinFacts) error {
	if f.Now.Add(Skew).Before(k.NotBefore) {
		return refuse(k, "not_before: valid from %s", phrase.Time(k.NotBefore))
	}
	return nil
}

func ruleExpiresAt(k *Key, f *JoinFacts) error {
	if k.ExpiresAt.IsZero() || over(k.ExpiresAt, f.Now) {
		return refuse(k, "expired at %s", phrase.Time(k.ExpiresAt))
	}
	return nil
}

func ruleMaxUses(k *Key, _ *JoinFacts) error {
	if k.usedUp() {
		return exhausted(k)
	}
	return nil
}

// exhausted returns the error for a key with no uses left. The message lists the node and time of the last
// three uses.
func exhausted(k *Key) error {
	last := k.RecentUses[max(0, len(k.RecentUses)-3):]
	if len(last) == 0 {
		return fault.New(fault.Exhausted, "key %s: all its uses are taken: %d of %d", k.ID, k.Uses, k.MaxUses)
	}
	by := make([]string, len(last))
	for i, u := range last {
		by[i] = u.Node + " (" + u.Name + ") at " + phrase.Time(u.At)
	}
	return fault.New(fault.Exhausted, "key %s: all its uses are taken: %d of %d, most recently by %s", k.ID,
		k.Uses, k.MaxUses,
		strings.Join(by, ", "))
}

func ruleGrants(k *Key, f *JoinFacts) error {
	if k.Service != "" {
		return refuse(k, "it is for calls of service %s: no node can join with it", k.Service)
	}
	for _, r := range f.Roles {
		if !slices.Contains(k.Grants, r) {
			return refuse(k, "grants: role %s is not among %v", r, k.Grants)
		}
	}
	return nil
}

func ruleRegions(k *Key, f *JoinFacts) error {
	if len(k.Regions) > 0 && !slices.Contains(k.Regions, f.Region) {
		return refuse(k, "regions: %s is not among %v", f.Region, k.Regions)
	}
	return nil
}

func ruleSourceCIDRs(k *Key, f *JoinFacts) error {
	if len(k.SourceCIDRs) == 0 {
		return nil
	}
	ip := f.SourceIP.Unmap().WithZone("")
	for _, p := range k.SourceCIDRs {
		if p.Contains(ip) {
			return nil
		}
	}
	return refuse(k, "source_cidrs: %s is in none of %v", ip, k.SourceCIDRs)
}

func ruleMaxActive(k *Key, f *JoinFacts) error {
	if k.MaxActive != 0 && (f.ActiveNodes < 0 || uint64(f.ActiveNodes) >= uint64(k.MaxActive)) {
		return fault.New(fault.Exhausted, "key %s: max_active: %d nodes of %d are active", k.ID, f.ActiveNodes,
			k.MaxActive)
	}
	return nil
}

// ReturnUse refunds the key use consumed by a join that was never confirmed. Call it exactly once, in the
// commit that marks the node as left.
func ReturnUse(k Key, node string, now time.Time) Key {
	k.RecentUses = slices.DeleteFunc(slices.Clone(k.RecentUses), func(u Use) bool { return u.Node == node })
	if k.Uses > 0 {
		k.Uses--
	}
	if k.State == KeyExhausted && !k.usedUp() {
		k.State = KeyActive
		k, _ = SweepKey(k, now)
	}
	return k
}
