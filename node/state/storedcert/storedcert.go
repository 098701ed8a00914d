// Package storedcert finds, reads and validates stored certificates: the secrets that Settings.certificates
// names, each of which holds a PEM certificate chain and its private key.
//
// A secret and the Settings that name it can be written in either order, and the leader validates whichever
// comes second. A certificate that expires later never blocks another change. Package proxy chooses among the
// certificates, and reports their expiry.
package storedcert

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/internal/keypair"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
)

// Opener decrypts secrets. It is implemented by seal.Member.
type Opener interface {
	Open(s *keyring.Snapshot, group, name string) ([]byte, error)
}

// Copy is the value of a secret for all regions, or for one region and route selector. Copies from two views
// are equal only if the secret has not changed.
type Copy struct {
	Name   string // as in Settings.certificates
	Secret *keyring.Secret
}

// String formats the copy as CLI arguments, such as "apps --region eu-west".
func (c Copy) String() string {
	return c.Name + keyring.RegionFlags(keyring.RegionOfGroup(c.Secret.RecipientGroup))
}

// Open decrypts and parses the certificate. The result may have expired.
func (c Copy) Open(keys *keyring.Snapshot, o Opener) (keypair.Pair, error) {
	value, err := o.Open(keys, c.Secret.RecipientGroup, c.Secret.Name)
	if err != nil {
		return keypair.Pair{}, fmt.Errorf("decrypt secret %s: %w", c, err)
	}
	return c.parse(value)
}

func (c Copy) parse(value []byte) (keypair.Pair, error) {
	return keypair.Parse("secret "+c.String(), value)
}

// Named returns the names of the secrets in Settings.certificates. The settings may be nil.
func Named(s *resource.Settings) (names []string) {
	if s == nil {
		return nil
	}
	for _, ref := range s.Certificates {
		names = append(names, ref.Secret)
	}
	return names
}

// ServedBy returns the certificates that a proxy serves, in the order of Settings.certificates. A copy for
// the proxy's region and route selector replaces the copy for all regions. Only the node's Region,
// RouteSelector and Private fields are used, so it need not have joined. The result is empty if n is nil or
// private.
func ServedBy(v *state.View, n *keyring.Node) (copies []Copy) {
	if n == nil || n.Private {
		return nil
	}

	regional, secrets := keyring.AssertionGroup(n.Region, n.RouteSelector), v.Keyring.Secrets
	for _, name := range Named(v.Config.Settings) {
		path := "/" + keyring.UserSecret(name)
		if secret := cmp.Or(secrets[regional+path], secrets[keyring.GroupProxies+path]); secret != nil {
			copies = append(copies, Copy{name, secret})
		}
	}
	return copies
}

// All returns every copy of the secrets that the settings name, sorted. The settings may be nil.
func All(keys *keyring.Snapshot, s *resource.Settings) (copies []Copy) {
	named := Named(s)
	if len(named) == 0 {
		return nil
	}

	for _, secret := range keys.Secrets {
		name, ok := strings.CutPrefix(secret.Name, keyring.UserSecret(""))
		if ok && slices.Contains(named, name) {
			copies = append(copies, Copy{name, secret})
		}
	}
	slices.SortFunc(copies, func(a, b Copy) int { return cmp.Compare(a.String(), b.String()) })
	return copies
}
