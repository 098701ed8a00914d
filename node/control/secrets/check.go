package secrets

import (
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/keyring/seal"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/state"
)

// Check returns the first secret that a node should be able to decrypt and cannot, or that is missing
// although its public half is in use. Groups of which the node is no member are left out.
func Check(s *keyring.Snapshot, member seal.Member) error {
	return CheckSince(&keyring.Snapshot{}, s, member)
}

// CheckSince is Check, but does not decrypt again what is unchanged since a snapshot that has passed it.
func CheckSince(passed, s *keyring.Snapshot, member seal.Member) error {
	keys := map[string]seal.GroupKey{}
	for _, name := range slices.Sorted(maps.Keys(s.Groups)) {
		if group := s.Groups[name]; seal.IsMember(*group, member.Node) {
			key, err := member.RecipientGroup(group)
			if err != nil {
				return err
			}
			keys[name] = key
		}
	}
	var changed []string
	for path, secret := range s.Secrets {
		group := s.Groups[secret.RecipientGroup]
		if passed.Secrets[path] != secret || passed.Groups[secret.RecipientGroup] != group {
			changed = append(changed, path)
		}
	}
	slices.Sort(changed)
	for _, path := range changed {
		secret := s.Secrets[path]
		if s.Groups[secret.RecipientGroup] == nil {
			return fault.New(fault.Internal, "secret %s: the record of its recipient group is missing", path)
		}
		if key, ok := keys[secret.RecipientGroup]; ok {
			// A leader of 0.2 can erase the earlier key of an ACME file. The node can serve without that file.
			_, err := seal.OpenSecret(key, *secret)
			if lost := isACME(secret) && fault.Is(err, fault.Conflict); err != nil && !lost {
				return fmt.Errorf("secret %s: %w", path, err)
			}
		}
	}
	for _, needed := range neededSecrets(s) {
		path := needed.RecipientGroup + "/" + needed.Name
		if _, ok := keys[needed.RecipientGroup]; ok && s.Secrets[path] == nil {
			return fault.New(fault.Internal, "secret %s is missing", path)
		}
	}
	return nil
}

// neededSecrets names those without which the members of their groups cannot work.
func neededSecrets(s *keyring.Snapshot) []keyring.Secret {
	needed := []keyring.Secret{{RecipientGroup: keyring.GroupGossip, Name: keyring.SecretGossipRing},
		{RecipientGroup: keyring.GroupProxies, Name: keyring.SecretHandoff}}
	if ca := s.ActiveAuthority(); ca != nil {
		needed = append(needed, keyring.Secret{RecipientGroup: keyring.GroupControl, Name: CASecret(ca.Serial)})
	}
	for _, k := range s.VerifyingKeys(keyring.SigningAssertion) {
		if k.State == keyring.SigningActive {
			needed = append(needed,
				keyring.Secret{RecipientGroup: keyring.AssertionGroup(k.Region, k.RouteSelector), Name: k.KID})
		}
	}
	return needed
}

// Same reports whether Check has the same result for two snapshots of one node. Views share the records that
// did not change.
func Same(a, b *keyring.Snapshot) bool {
	return maps.Equal(a.Groups, b.Groups) && maps.Equal(a.Secrets, b.Secrets) &&
		maps.Equal(a.Authorities, b.Authorities) && maps.Equal(a.SigningKeys, b.SigningKeys)
}

// checkNewGroup refuses to create a recipient group that has secrets: its record was lost, or this program
// does not find it. A new key would make them unreadable for ever.
func checkNewGroup(t *txn.Tx, name string) error {
	prefix := state.SecretPath(name, "")
	keys, err := t.Keys(prefix)
	if err != nil {
		return err
	}
	for _, key := range keys {
		if !strings.Contains(strings.TrimPrefix(key, prefix), "/") { // else it is of a group with a longer name
			return fault.New(fault.Internal, "recipient group %s: its record is missing, but %s is encrypted with "+
				"its key, so no new key is made. Restore a snapshot", name, key)
		}
	}
	return nil
}
