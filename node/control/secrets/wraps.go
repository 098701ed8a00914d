package secrets

import (
	"cmp"
	"context"
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/internal/action"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/feature"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/keyring/seal"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/state"
)

const (
	// wrapsPerRecord is for a rotation. Each commit goes to every node, so there must be few; and each member
	// gets one whole record, so that must be small.
	wrapsPerRecord = 64
	// wrapBytes is more than a wrap takes in a record.
	wrapBytes = 128
	// deleteWrapsEvery spreads the commits that delete unused records. Each join leaves some.
	deleteWrapsEvery = time.Second
)

// wrapsApart reports whether wraps get records of their own.
func wrapsApart(v *state.View) bool { return slices.Contains(v.FeaturesInUse(), feature.MemberKeys) }

func byID(a, b *keyring.Node) int { return cmp.Compare(a.ID, b.ID) }

func sealingKeys(nodes []*keyring.Node) map[string][]byte {
	keys := make(map[string][]byte, len(nodes))
	for _, n := range nodes {
		keys[n.ID] = n.SealingPublicKey
	}
	return keys
}

// wrapFor encrypts the key of a recipient group for each of the nodes.
func wrapFor(key seal.GroupKey, nodes []*keyring.Node) ([]keyring.Wrap, error) {
	var wraps []keyring.Wrap
	empty := keyring.RecipientGroup{Name: key.RecipientGroup(), Version: key.Version()}
	for _, n := range nodes {
		with, err := seal.AddMember(empty, key, n.ID, n.SealingPublicKey)
		if err != nil {
			return nil, err
		}
		wraps = append(wraps, with.Wraps...)
	}
	return wraps, nil
}

// putWraps adds wraps to a recipient group, in the layout of the mesh. It reports whether it has changed the
// group's own record, which the caller then writes.
func putWraps(t *txn.Tx, a *keyring.RecipientGroup, wraps []keyring.Wrap) (changed bool) {
	byNode := func(x, y keyring.Wrap) int { return cmp.Compare(x.Node, y.Node) }
	if !wrapsApart(t.View) {
		a.Wraps = slices.SortedFunc(slices.Values(slices.Concat(a.Wraps, wraps)), byNode)
		return true
	}
	for record := range slices.Chunk(slices.SortedFunc(slices.Values(wraps), byNode), wrapsPerRecord) {
		t.Put(state.PutWraps(a.Name, a.Version, record))
	}
	return false
}

// putWrapsThatFit writes the first of the sorted wraps as records of their own, and returns how many.
func putWrapsThatFit(t *txn.Tx, a *keyring.RecipientGroup, wraps []keyring.Wrap) (count int) {
	for record := range slices.Chunk(wraps, wrapsPerRecord) {
		if !t.HasRoom(1, len(record)*wrapBytes) {
			break
		}
		t.Put(state.PutWraps(a.Name, a.Version, record))
		count += len(record)
	}
	return count
}

// checkRoom explains a commit that the records of recipient groups make too large.
func checkRoom(t *txn.Tx) error {
	if wrapsApart(t.View) || !t.TooLarge() {
		return nil
	}
	return fault.New(fault.Exhausted, "the keys for %d nodes no longer fit in one commit. An owner can lift "+
		"this limit: iapmesh enable feature %s", t.View.Keyring.CountTrusted(), feature.MemberKeys)
}

// deleteUnusedWraps makes one commit at most, because nothing waits for it.
func (s *Service) deleteUnusedWraps(ctx context.Context, v *state.View) error {
	if len(v.UnusedWraps()) == 0 {
		return nil
	}
	done, err := s.lockRotations(ctx)
	if err != nil {
		return err
	}
	defer done()
	now := s.Clock.Confirmed()
	if now.Sub(s.wrapsDeleted).Abs() < deleteWrapsEvery {
		return nil
	}
	s.wrapsDeleted = now
	_, err = s.deleteWraps(ctx, func(*state.View, state.WrapPath) bool { return true })
	return err
}

// deleteWraps deletes as many of the chosen unused records as one commit takes, and reports whether that
// were all. The caller has locked rotations.
func (s *Service) deleteWraps(
	ctx context.Context, chosen func(*state.View, state.WrapPath) bool,
) (all bool, err error) {
	_, err = s.Act(ctx, "delete unused keys of recipient groups", func(t *txn.Tx) error {
		t.Upkeep(action.OfKeys)
		all = true
		for _, path := range t.View.UnusedWraps() {
			if !chosen(t.View, path) {
				continue
			}
			if all = t.HasRoom(1, 0); !all {
				break
			}
			// If the view lacks the switch to this version, the commit is decided again.
			if _, err := t.Get(state.RecipientGroupPath(path.Group)); err != nil {
				return err
			}
			t.Delete(path.String())
		}
		return nil
	})
	return all, err
}
