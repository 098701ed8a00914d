package seal

import (
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
)

// Member decrypts the secrets of the recipient groups that one node belongs to.
type Member struct {
	Node string
	Key  SealingKey
}

// RecipientGroup unwraps a recipient group's key. It returns Denied if the node is not a member.
func (m Member) RecipientGroup(a *keyring.RecipientGroup) (GroupKey, error) {
	return OpenRecipientGroup(*a, m.Node, m.Key)
}

// Open decrypts the named secret from a snapshot. It returns NotFound if the snapshot does not contain the
// secret or its recipient group.
func (m Member) Open(s *keyring.Snapshot, group, name string) ([]byte, error) {
	a, secret := s.Groups[group], s.Secrets[group+"/"+name]
	if a == nil || secret == nil {
		return nil, fault.New(fault.NotFound, "there is no secret %s/%s", group, name)
	}
	key, err := m.RecipientGroup(a)
	if err != nil {
		return nil, err
	}
	return OpenSecret(key, *secret)
}
