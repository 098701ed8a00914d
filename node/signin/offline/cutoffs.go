package offline

import (
	"cmp"
	"crypto/sha256"
	"encoding/binary"
	"fmt"
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/signin/internal/sessionid"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// The cutoff list is sharded, because each change sends an entire record to every node.
const (
	shardCount      = 1024
	maxShardEntries = 256
	entryLife       = keyring.MaxSession + keyring.Skew
)

// Cutoff blocks offline renewal of tokens that were last confirmed at or before CheckedUntil.
type Cutoff struct {
	Name         string // a session ID, or its sessionid.Browser part
	CheckedUntil time.Time
	Ended        bool // if false, the sign-in continues with a changed identity
}

// Shard returns the name of the record that stores the cutoff.
func (c Cutoff) Shard() string { return shardOf(hash(c.Name)) }

// AddTo returns a copy of the cutoff's shard with the cutoff added. old may be nil.
func (c Cutoff) AddTo(old *iapmeshv1.SignInCutoffs, now time.Time) *iapmeshv1.SignInCutoffs {
	added := &iapmeshv1.SignInCutoff{Name: hash(c.Name), CheckedUntil: c.CheckedUntil.Unix(), Ended: c.Ended}
	entries := []*iapmeshv1.SignInCutoff{added}
	for _, e := range old.GetEntries() {
		if e.Name != added.Name {
			entries = append(entries, e)
			continue
		}
		added.CheckedUntil, added.Ended = max(added.CheckedUntil, e.CheckedUntil), added.Ended || e.Ended
	}
	slices.SortStableFunc(entries, func(a, b *iapmeshv1.SignInCutoff) int {
		return cmp.Compare(a.CheckedUntil, b.CheckedUntil)
	})

	dropped, expired := old.GetDroppedUntil(), now.Add(-entryLife).Unix()
	for len(entries) > maxShardEntries || len(entries) > 0 && entries[0].CheckedUntil < expired {
		dropped, entries = max(dropped, entries[0].CheckedUntil), entries[1:]
	}
	return &iapmeshv1.SignInCutoffs{Shard: c.Shard(), Entries: entries, DroppedUntil: dropped}
}

// Status is a token's status according to the cutoff list.
type Status int

// The possible values of Status, from best to worst.
const (
	Current  Status = iota
	Outdated        // the identity has changed, or the token predates the oldest retained entries
	Ended
)

// StatusOf looks up a token by its session ID and the time of its last confirmation by the provider.
func StatusOf(view *state.View, id string, checked time.Time) Status {
	status := Current
	for _, name := range []uint64{hash(id), hash(sessionid.Browser(id))} {
		shard := view.SignInCutoffs(shardOf(name))
		if checked.Unix() <= shard.GetDroppedUntil() {
			status = Outdated
		}

		for _, e := range shard.GetEntries() {
			if e.Name != name || checked.Unix() > e.CheckedUntil {
				continue
			}
			if e.Ended {
				return Ended
			}
			status = Outdated
		}
	}
	return status
}

// Tracked reports whether the cutoff list can be trusted to contain every cutoff that applies to a token.
// That is the case unless a recovery since the token was last confirmed could have lost a cutoff.
func Tracked(view *state.View, b Binding) bool {
	confirmed, err := revision.Parse(b.Revision)
	return err == nil && confirmed.Epoch == view.Revision.Epoch &&
		state.RevisionOf(view.SignInCutoffs(state.AllCutoffs).GetIncompleteUntil()).Before(confirmed)
}

func hash(name string) uint64 {
	sum := sha256.Sum256([]byte(name))
	return binary.BigEndian.Uint64(sum[:])
}

func shardOf(name uint64) string { return fmt.Sprintf("%03x", name%shardCount) }
