// Package sshca determines which SSH certificate authorities (CAs) a route's servers must trust, and gives a
// proxy its CA and the mesh's host key. There is one CA per region and route selector, stored in the
// corresponding recipient group. The leader creates and rotates the CAs (node/control/secrets). See
// docs/decisions/0062.
//
// A route's TrustedUserCAKeys file changes only through an administrator's action: a rotation, a revocation,
// a new region, or a provisioning key with a new selector. Proxies joining and leaving do not change it.
package sshca

import (
	"crypto/ed25519"
	"fmt"
	"maps"
	"slices"
	"strings"

	"golang.org/x/crypto/ssh"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
)

// HostKeyPath is the path at which every host of the mesh serves the public SSH host key.
const HostKeyPath = "/.iapmesh/ssh_host_key"

// Secrets decrypts secrets that are encrypted for this node. It is implemented by seal.Member.
type Secrets interface {
	Open(s *keyring.Snapshot, group, name string) ([]byte, error)
}

// Keys decrypts one node's SSH keys. Its errors are of kind Unavailable, and are safe to show to users.
type Keys struct {
	Node    string // node ID
	Secrets Secrets
}

// HostKey returns the host key that all proxies present to SSH clients.
func (k Keys) HostKey(v *state.View) (ssh.Signer, error) {
	group := keyring.GroupProxies
	if n := v.Keyring.Nodes[k.Node]; n != nil {
		// Prefer the regional copy, which is the only one that a private proxy has.
		own := keyring.AssertionGroup(n.Region, n.RouteSelector)
		if v.Keyring.Secrets[own+"/"+keyring.SecretSSHHost] != nil {
			group = own
		}
	}
	return k.open(v, group, keyring.SecretSSHHost)
}

// CA returns the key with which this node signs certificates for a route's servers.
func (k Keys) CA(v *state.View, r *resource.Route) (ssh.Signer, error) {
	n := v.Keyring.Nodes[k.Node]
	if n == nil || !n.Trusted() {
		return nil, fault.New(fault.Unavailable, "this node may not sign SSH certificates")
	}
	if !connectsFrom(r, n.Region, n.Private) {
		return nil, fault.New(fault.Unavailable, "the server's region has no proxy: an administrator must start "+
			"one there, or change the region in route %s", r.Name)
	}
	group := keyring.AssertionGroup(n.Region, n.RouteSelector)
	active := Find(v.Keyring, group, keyring.SigningActive)
	if active == nil {
		return nil, fault.New(fault.Unavailable, "region %s has no SSH CA yet: try again", n.Region)
	}
	return k.open(v, group, active.KID)
}

// open decrypts a secret that holds an Ed25519 seed and returns its signer.
func (k Keys) open(v *state.View, group, name string) (ssh.Signer, error) {
	seed, err := k.Secrets.Open(v.Keyring, group, name)
	if err != nil {
		return nil, fault.New(fault.Unavailable, "open an SSH key: %w", err)
	}
	if len(seed) != ed25519.SeedSize {
		return nil, fault.New(fault.Unavailable, "open an SSH key: secret %s has %d bytes", name, len(seed))
	}
	return ssh.NewSignerFromKey(ed25519.NewKeyFromSeed(seed))
}

// connectsFrom reports whether the servers of a route trust the proxies of a region. A private proxy never
// connects to an upstream without a region.
func connectsFrom(r *resource.Route, region string, private bool) bool {
	return slices.ContainsFunc(r.Upstreams,
		func(u resource.Upstream) bool { return u.Region == "" && !private || u.Region == region })
}

// GroupOf returns the recipient group that holds a CA.
func GroupOf(k *keyring.SigningKey) string { return keyring.AssertionGroup(k.Region, k.RouteSelector) }

// Find returns the recipient group's CA in the given state, such as active or announced, or nil if there is
// none.
func Find(s *keyring.Snapshot, group string, in keyring.SigningState) *keyring.SigningKey {
	region, selector := keyring.RegionOfGroup(group)
	for _, k := range s.KeysInSlot(&keyring.SigningKey{Kind: keyring.SigningSSH, Region: region,
		RouteSelector: selector}) {
		if k.State == in && GroupOf(k) == group {
			return k
		}
	}
	return nil
}

// Needs maps the name of each ssh:// route to the recipient groups whose CAs its servers must trust, sorted.
type Needs map[string][]string

// NeedsOf returns the Needs for a view. It includes the groups of proxies that could still join, so that a CA
// file fetched before they join remains correct.
func NeedsOf(v *state.View) Needs {
	routes := slices.DeleteFunc(slices.Clone(v.Config.Routes),
		func(r *resource.Route) bool { return r.Gateway() != resource.SchemeSSH })
	if len(routes) == 0 {
		return nil
	}
	needs, groups := Needs{}, possibleGroups(v.Keyring, routes)
	private := slices.Collect(v.Keyring.PrivateRegions)
	for _, r := range routes {
		needs[r.Name] = nil
		for _, group := range groups {
			region, selector := keyring.RegionOfGroup(group)
			if connectsFrom(r, region, slices.Contains(private, region)) && r.Selected(selector) {
				needs[r.Name] = append(needs[r.Name], group)
			}
		}
	}
	return needs
}

// possibleGroups lists the existing regional recipient groups, plus those that a provisioning key could
// create in a region that the routes name.
func possibleGroups(s *keyring.Snapshot, routes []*resource.Route) []string {
	groups, regions := map[string]bool{}, map[string]bool{}
	for name := range s.Groups {
		if region, _ := keyring.RegionOfGroup(name); region != "" {
			groups[name] = true
		}
	}

	for _, r := range routes {
		for _, u := range r.Upstreams {
			regions[u.Region] = true
		}
	}
	delete(regions, "")

	for region := range regions {
		groups[keyring.AssertionGroup(region, "")] = true
		for _, k := range s.Keys {
			if k.RouteSelector != "" && (k.State == keyring.KeyActive || k.State == keyring.KeyPending) &&
				slices.Contains(k.Grants, keyring.RoleProxy) &&
				(len(k.Regions) == 0 || slices.Contains(k.Regions, region)) {
				groups[keyring.AssertionGroup(region, k.RouteSelector)] = true
			}
		}
	}
	return slices.Sorted(maps.Keys(groups))
}

// Routes lists the routes whose servers trust one of these CAs, sorted.
func (n Needs) Routes(keys ...*keyring.SigningKey) []string {
	held := map[string]bool{}
	for _, k := range keys {
		held[GroupOf(k)] = true
	}
	var routes []string
	for route, groups := range n {
		if slices.ContainsFunc(groups, func(group string) bool { return held[group] }) {
			routes = append(routes, route)
		}
	}
	slices.Sort(routes)
	return routes
}

// InForce lists the CAs of the given recipient groups that sign now, will sign, or have recently stopped
// signing.
func InForce(s *keyring.Snapshot, groups ...string) []*keyring.SigningKey {
	return slices.DeleteFunc(s.VerifyingKeys(keyring.SigningSSH),
		func(k *keyring.SigningKey) bool { return !slices.Contains(groups, GroupOf(k)) })
}

// KnownTo lists the CAs in force that a node may have had access to. n is the node's record from before its
// revocation.
func KnownTo(s *keyring.Snapshot, n *keyring.Node) []*keyring.SigningKey {
	return slices.DeleteFunc(s.VerifyingKeys(keyring.SigningSSH),
		func(k *keyring.SigningKey) bool { return n == nil || !n.KnowsSSHCA(k) })
}

// File returns the contents of a TrustedUserCAKeys file. The contents do not change when one of the keys
// becomes active.
func File(keys []*keyring.SigningKey) (string, error) {
	var out strings.Builder
	for _, k := range keys {
		public, err := ssh.NewPublicKey(ed25519.PublicKey(k.PublicKey))
		if err != nil {
			return "", fault.New(fault.Internal, "SSH CA %s: %w", k.KID, err)
		}
		fmt.Fprintf(&out, "%s iapmesh/%s/%s\n", Line(public), k.Region, k.KID)
	}
	return out.String(), nil
}

// Line formats a public key in OpenSSH format, without a comment or newline: "ssh-ed25519 AAAA…".
func Line(key ssh.PublicKey) string { return strings.TrimSpace(string(ssh.MarshalAuthorizedKey(key))) }
