package offline

import (
	"strconv"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

func viewOf(e store.Entry) *state.View {
	view, _ := state.Build([]store.Entry{e}, revision.Revision{Epoch: 1, Index: 1})
	return view
}

func TestEvictedCutoffsStillInvalidateOlderTokens(t *testing.T) {
	t.Parallel()
	for name, step := range map[string]time.Duration{"full shard": time.Second, "expired entries": time.Hour} {
		var shard *iapmeshv1.SignInCutoffs
		var added []Cutoff
		now := time.Unix(1_800_000_000, 0)
		for i := 0; len(added) < maxShardEntries+10; i++ {
			c := Cutoff{Name: strconv.Itoa(i), CheckedUntil: now}
			if hash(c.Name)%shardCount == 0 {
				shard, added, now = c.AddTo(shard, now), append(added, c), now.Add(step)
			}
		}

		record := state.PutSignInCutoffs(shard)
		if len(shard.Entries) > min(maxShardEntries, int(entryLife/step)+1) || len(record.Value) > 5<<10 {
			t.Errorf("%s: the shard has %d entries in %d bytes, want only unexpired entries, at most maxShardEntries, in at most 5 KiB",
				name, len(shard.Entries), len(record.Value))
		}

		view := viewOf(record)
		for _, c := range added {
			if StatusOf(view, c.Name, c.CheckedUntil) != Outdated || StatusOf(view, c.Name, now) != Current {
				t.Fatalf("%s: cutoff %+v must make older tokens Outdated and leave newer tokens Current", name, c)
			}
		}
	}
}

func TestDamagedShardFailsClosed(t *testing.T) {
	t.Parallel()
	view := viewOf(store.Entry{Key: state.PrefixSignInCutoff + Cutoff{Name: "S1"}.Shard(), Value: []byte{0xff}})
	if got := StatusOf(view, "S1", time.Now()); got != Outdated {
		t.Errorf("status with a damaged shard = %d, want Outdated", got)
	}
}
