package snapshotfile

import (
	"slices"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/keyring/seal"
	"github.com/iapmesh/iapmesh/node/state/migrate"
)

// migrate converts the entries of a release 0.1 snapshot in memory. It does not modify the file.
func (s *Snapshot) migrate() error {
	result, err := migrate.Convert(s.Entries, s.Revision, migrate.Keys{Old: s.openGroup, New: s.openGroup})
	s.Entries, s.Notes = result.Entries, result.Notes
	return err
}

func (s *Snapshot) openGroup(g *keyring.RecipientGroup) (seal.GroupKey, error) {
	opening, err := seal.ParseSealingKey(s.OpeningKey)
	if err != nil {
		return seal.GroupKey{}, err
	}
	i := slices.IndexFunc(s.Groups,
		func(w AudienceWrap) bool { return w.Name == g.Name && w.Version == g.Version })
	if i < 0 {
		return seal.GroupKey{}, fault.New(fault.Invalid, "the snapshot has no key of version %d", g.Version)
	}
	return seal.OpenFromSnapshot(opening, g.Name, g.Version, s.Groups[i].Wrapped)
}
