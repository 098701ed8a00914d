package state

import (
	"iter"
	"time"

	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/resource"
)

// HasProxy reports whether requests for the applications of a region go over a proxy there, or nowhere.
func (v *View) HasProxy(region string) bool {
	for r := range v.proxyRegions {
		if r == region {
			return true
		}
	}
	return false
}

// ProxyRegions has the regions for which HasProxy is true.
func (v *View) ProxyRegions() map[string]bool {
	out := map[string]bool{}
	for region := range v.proxyRegions {
		out[region] = true
	}
	return out
}

// proxyRegions includes private regions and those behind NAT, also without a proxy: elsewhere, their
// addresses belong to other machines.
func (v *View) proxyRegions(yield func(region string) bool) {
	for region := range v.Keyring.RelayedRegions {
		if !yield(region) {
			return
		}
	}
	v.Keyring.PrivateRegions(yield)
}

// SpeaksFor reports whether a node may sign and renew sessions of a host. A private node may only on the
// hosts of its routes, and never on a host for sign-in, which a wildcard can cover.
func (v *View) SpeaksFor(n *keyring.Node, host string) bool {
	return !n.Private || !v.Config.Settings.ForSignIn(host) && v.Config.HasRoute(host,
		func(r *resource.Route) bool { return v.Selects(n, r) && v.Config.Reaches(host, r) })
}

// RevokedSince is RevokedAfter for a sign-in whose revision is not known.
//
// Deprecated: Use RevokedAfter, which does not depend on the clocks.
func (v *View) RevokedSince(signedIn time.Time) iter.Seq[*keyring.Node] {
	return v.RevokedAfter(revision.Revision{}, signedIn)
}

// RevokedAfter yields the proxies that were revoked or quarantined after a sign-in. Whoever took one over may
// have the renewal cookies of all users who came to it. The time of the sign-in decides only if a revision is
// missing, as in the records of older releases.
func (v *View) RevokedAfter(at revision.Revision, signedIn time.Time) iter.Seq[*keyring.Node] {
	after := func(n *keyring.Node) bool {
		if at.IsZero() || n.StateRevision.IsZero() {
			return n.StateSince.After(signedIn.Add(-keyring.Skew))
		}
		return revision.MayFollow(n.StateRevision, at)
	}

	return func(yield func(*keyring.Node) bool) {
		for _, n := range v.Keyring.DistrustedNodes() {
			if n.HasRole(keyring.RoleProxy) && after(n) && !yield(n) {
				return
			}
		}
	}
}
