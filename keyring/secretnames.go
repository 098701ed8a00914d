package keyring

import (
	"cmp"
	"strings"

	"github.com/iapmesh/iapmesh/internal/text/names"
)

// SecretHandoff names the secret of recipient group proxies from which nodes derive the keys that protect
// sign-ins in progress and hand-off tickets: 32 bytes, made by the leader.
const SecretHandoff = "handoff"

// UserSecret is under which name an operator's secret, such as an identity provider's client secret, lies in
// its recipient group: apart from those that the leader makes.
func UserSecret(name string) string { return userSecret + name }

const userSecret = "user-"

// IsUserSecret reports whether a secret is an operator's.
func IsUserSecret(name string) bool { return strings.HasPrefix(name, userSecret) }

// RegionGroup is AssertionGroup for a region and a route selector that an administrator names. This recipient
// group also holds the secrets that only these proxies may decrypt.
func RegionGroup(region, selector string) (string, error) {
	if err := cmp.Or(names.ValidRegion(region), validSelector(selector)); err != nil {
		return "", err
	}
	return AssertionGroup(region, selector), nil
}

// RegionOfGroup is the reverse of AssertionGroup. The region is empty for any other recipient group.
func RegionOfGroup(group string) (region, selector string) {
	slot, ok := strings.CutPrefix(group, "assert/")
	if !ok {
		return "", ""
	}
	if region, selector, _ = strings.Cut(slot, "/"); selector == "_" {
		selector = ""
	}
	return region, selector
}

// RegionFlags is what follows the name of a region's secret in a command; empty without a region.
func RegionFlags(region, selector string) string {
	switch {
	case region == "":
		return ""
	case selector == "":
		return " --region " + region
	}
	return " --region " + region + " --routes '" + strings.ReplaceAll(selector, "'", `'\''`) + "'"
}

// GroupOfUserSecret is the recipient group from which a proxy takes the secret of a route: that of its region
// and route selector if the secret is there, and otherwise proxies.
func (s *Snapshot) GroupOfUserSecret(node, name string) string {
	if n := s.Nodes[node]; n != nil {
		if group := AssertionGroup(n.Region, n.RouteSelector); s.Secrets[group+"/"+UserSecret(name)] != nil {
			return group
		}
	}
	return GroupProxies
}

// SecretACME begins the names of the secrets of node/acme, in recipient groups proxies and control. The name
// of a file of certmagic's follows, such as certificates:<issuer>:<host>:<host>.crt, with colons instead of
// slashes.
const SecretACME = "acme:"

// SecretGossipRing names the secret of recipient group gossip: 32-byte keys, one after another, of which the
// first encrypts.
const SecretGossipRing = "ring"

// SecretSignIns names the secret of recipient group control under which the leader encrypts users' sign-ins,
// refresh tokens among them: 32 bytes.
const SecretSignIns = "sign-ins"

// SecretSAML names the secret of recipient group proxies with the mesh's key and certificate for SAML
// identity providers, as PEM. The leader makes it, and an administrator can replace it. SecretSAMLNext names
// its successor, whose certificate providers may have already.
const (
	SecretSAML     = userSecret + "saml"
	SecretSAMLNext = userSecret + "saml-next"
)
