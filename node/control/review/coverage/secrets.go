package coverage

import (
	"maps"
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/internal/keypair"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/state"
	"github.com/iapmesh/iapmesh/node/state/storedcert"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// SecretChange is the replacement, creation or deletion of one copy of a secret.
type SecretChange struct {
	Before      *state.View
	Group, Name string // the recipient group, and the name as in Settings.certificates
	Value       []byte // nil for a deletion
	Now         time.Time

	Secrets storedcert.Opener
	// Files returns the certificate files that a node has reported, or nil if they are unknown.
	Files func(nodeID string) *iapmeshv1.CertificateFiles
}

// LostHosts returns the sorted hosts that the change leaves without a certificate on some proxy.
func (c SecretChange) LostHosts() []string {
	config := c.Before.Config
	if !slices.Contains(storedcert.Named(config.Settings), c.Name) {
		return nil
	}

	// An expired certificate in another secret is no substitute.
	expired := func(stored storedcert.Copy, pair *keypair.Pair) bool {
		return stored.Name != c.Name && c.Now.After(pair.Leaf.NotAfter)
	}
	before := &Stored{Keyring: c.Before.Keyring, Secrets: c.Secrets, ignore: expired}
	after := &Stored{Keyring: c.keyringAfter(), Secrets: newValue(c), ignore: expired}

	lost := map[string]bool{}
	for _, p := range c.proxies() {
		had, has := p.coverage(config, before), p.coverage(config, after)
		for _, host := range Hosts(config, p.selector) {
			if has(host.Name) < had(host.Name) {
				lost[host.Name] = true
			}
		}
	}
	return slices.Sorted(maps.Keys(lost))
}

// proxies returns the groups of proxies to check. The change cannot be undone, so it is checked even while no
// reports are in, such as after an election: where no proxy of a region and route selector has reported, the
// proxies count as having no files.
func (c SecretChange) proxies() map[[3]string]*proxies {
	keys := c.Before.Keyring
	reported := map[[2]string]bool{}
	for _, p := range groupProxies(keys, c.Files) {
		reported[[2]string{p.region, p.selector}] = true
	}

	return groupProxies(keys, func(id string) *iapmeshv1.CertificateFiles {
		files, n := c.Files(id), keys.Nodes[id]
		if files == nil && !reported[[2]string{n.Region, n.RouteSelector}] {
			return new(iapmeshv1.CertificateFiles)
		}
		return files
	})
}

func (c SecretChange) keyringAfter() *keyring.Snapshot {
	name := keyring.UserSecret(c.Name)
	contents := c.Before.Keyring.Contents
	contents.Secrets = map[string]*keyring.Secret{}
	maps.Copy(contents.Secrets, c.Before.Keyring.Secrets)

	if path := c.Group + "/" + name; c.Value == nil {
		delete(contents.Secrets, path)
	} else {
		contents.Secrets[path] = &keyring.Secret{RecipientGroup: c.Group, Name: name}
	}
	return keyring.NewSnapshot(c.Before.Revision, contents)
}

// newValue opens the secrets as they would be after the change.
type newValue SecretChange

func (c newValue) Open(s *keyring.Snapshot, group, name string) ([]byte, error) {
	if group == c.Group && name == keyring.UserSecret(c.Name) {
		return c.Value, nil
	}
	return c.Secrets.Open(s, group, name)
}
