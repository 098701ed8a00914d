package secrets

import (
	"cmp"
	"context"
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/audit/action"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/keyring/seal"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/state"
)

const (
	// wrapsPerRecord is how many wraps a rotation stores in one record. It balances two costs: every commit is
	// sent to every node, and each member receives the whole record that contains its wrap.
	wrapsPerRecord = 64
	// wrapBytes is an upper bound on the encoded size of a wrap.
	wrapBytes = 128
	// deleteWrapsEvery is the minimum time between commits that delete unused wrap records. Every join leaves
	// some behind.
	deleteWrapsEvery = time.Second
)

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
		group, err := seal.AddMember(empty, key, n.ID, n.SealingPublicKey)
		if err != nil {
			return nil, err
		}
		wraps = append(wraps, group.Wraps...)
	}
	return wraps, nil
}

// putWraps writes wraps of a recipient group's key to their own records.
func putWraps(t *txn.Tx, a *keyring.RecipientGroup, wraps []keyring.Wrap) {
	byNode := func(x, y keyring.Wrap) int { return cmp.Compare(x.Node, y.Node) }
	for record := range slices.Chunk(slices.SortedFunc(slices.Values(wraps), byNode), wrapsPerRecord) {
		t.Put(state.PutWraps(a.Name, a.Version, record))
	}
}

// putWrapsThatFit writes as many of the sorted wraps as fit in the commit to separate records, and returns
// how many it wrote.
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

// deleteUnusedWraps deletes unused wrap records. The cleanup is not urgent, so each call makes at most one
// commit.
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

// deleteWraps deletes as many of the unused records that match chosen as fit in one commit, and reports
// whether it deleted all of them. The caller must hold the rotation lock.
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

			// Guard the group's record, so that the commit is retried if the view is stale and the group has
			// already switched to the key version that these wraps hold.
			if _, err := t.Get(state.RecipientGroupPath(path.Group)); err != nil {
				return err
			}
			t.Delete(path.String())
		}
		return nil
	})
	return all, err
}
