package keyring

import (
	"cmp"
	"strings"

	"github.com/iapmesh/iapmesh/internal/text/names"
	"github.com/iapmesh/iapmesh/internal/text/shell"
)

// SecretHandoff is the name of the secret from which nodes derive the keys that protect in-progress sign-ins
// and hand-off tickets. The leader generates this 32-byte secret and stores it in the proxies recipient
// group.
const SecretHandoff = "handoff"

// UserSecret returns the stored name of an operator-supplied secret, such as an identity provider's client
// secret. It adds a prefix to avoid collisions with the secrets that the leader generates.
func UserSecret(name string) string { return userSecret + name }

const userSecret = "user-"

// IsUserSecret reports whether name is the stored name of an operator-supplied secret.
func IsUserSecret(name string) bool { return strings.HasPrefix(name, userSecret) }

// RegionGroup is like AssertionGroup, but first validates a region and route selector supplied by an
// administrator. The group also holds the secrets that only the proxies with that region and selector may
// decrypt.
func RegionGroup(region, selector string) (string, error) {
	if err := cmp.Or(names.ValidRegion(region), validSelector(selector)); err != nil {
		return "", err
	}
	return AssertionGroup(region, selector), nil
}

// RegionOfGroup is the inverse of AssertionGroup. It returns an empty region for any other recipient group.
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

// RegionFlags returns the CLI flags that select a regional secret, to be appended after the secret's name. It
// returns "" if region is empty.
func RegionFlags(region, selector string) string {
	switch {
	case region == "":
		return ""
	case selector == "":
		return " --region " + region
	}
	return " --region " + region + " --routes " + shell.Quote(selector)
}

// GroupOfUserSecret returns the recipient group from which a proxy reads a route's secret. It is the group
// for the proxy's region and route selector if that group contains the secret, and GroupProxies otherwise.
func (s *Snapshot) GroupOfUserSecret(node, name string) string {
	if n := s.Nodes[node]; n != nil {
		if group := AssertionGroup(n.Region, n.RouteSelector); s.Secrets[group+"/"+UserSecret(name)] != nil {
			return group
		}
	}
	return GroupProxies
}

// SecretACME is the name prefix of the secrets that node/control/acme stores in the proxies and control
// recipient groups. The rest of the name is a certmagic file name with colons in place of slashes, such as
// certificates:<issuer>:<host>:<host>.crt.
const SecretACME = "acme:"

// SecretGossipRing is the name of the secret in the gossip recipient group that holds the concatenated
// 32-byte gossip keys. The first key is used for encryption.
const SecretGossipRing = "ring"

// SecretSignIns is the name of the 32-byte key in the control recipient group with which the leader encrypts
// users' sign-ins, including their refresh tokens.
const SecretSignIns = "sign-ins"

// SecretSAML is the name of the secret in the proxies recipient group that holds the mesh's PEM-encoded key
// and certificate for SAML identity providers. The leader generates it, and an administrator can replace it.
// SecretSAMLNext is the name of its successor, whose certificate identity providers may already have.
const (
	SecretSAML     = userSecret + "saml"
	SecretSAMLNext = userSecret + "saml-next"
)
