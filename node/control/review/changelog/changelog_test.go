package changelog_test

import (
	"context"
	"fmt"
	"iter"
	"math"
	"path/filepath"
	"runtime"
	"slices"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/protobuf/proto"

	"github.com/iapmesh/iapmesh/cluster/etcdstore"
	"github.com/iapmesh/iapmesh/cluster/raftstore"
	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/keyring/seal"
	"github.com/iapmesh/iapmesh/node/control/review/changelog"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/etcdtest"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// The contents of the history are tested against a real leader, in node/control.

type engine interface {
	store.Store
	changelog.Store
}

// eachHistory calls f with a history of 100 and then of 10,000 changes, on each engine.
func eachHistory(t testing.TB, f func(name string, changes int, s changelog.Store)) {
	t.Helper()
	grow := func(ctx context.Context, name string, s engine) error {
		for _, changes := range []int{100, 10_000} {
			if err := writeHistory(ctx, s, changes); err != nil {
				return err
			}
			f(name, changes, s)
		}
		return nil
	}

	dir := t.TempDir()
	sealer := must.Get(seal.Create(t.Context(), dir, []string{seal.KeyFileURL(filepath.Join(dir, "seal.key"))}))
	raft := raftstore.Config{Dir: filepath.Join(dir, "raft"), NodeID: "n-1", Seal: sealer, DiskStall: time.Hour}
	must.Do(t, raftstore.RunAlone(t.Context(), raft, "127.0.0.1:1",
		func(ctx context.Context, s *raftstore.Store) error { return grow(ctx, "raft", s) }))

	etcd := etcdstore.Config{Client: clientv3.Config{Endpoints: []string{etcdtest.Start(t, etcdtest.Config{}).Address}}, Prefix: "/mesh/",
		NodeID: "n-1"}
	must.Do(t, etcdstore.RunAlone(t.Context(), etcd,
		func(ctx context.Context, s *etcdstore.Store) error { return grow(ctx, "etcd", s) }))
}

// writeHistory stores changes to one of ten routes, with only the fields that release 0.2 wrote. The changes
// are from an earlier epoch, as after a store migration, so they can be committed in batches.
func writeHistory(ctx context.Context, s engine, changes int) error {
	hashes := map[resource.Ref][32]byte{}
	version := func(route, n int) *iapmeshv1.ManifestEntry {
		ref := resource.Ref{Kind: "Route", Name: fmt.Sprint("r", route)}
		hash := resource.HashOf(ref, fmt.Append(nil, n))
		hashes[ref] = hash
		return &iapmeshv1.ManifestEntry{Kind: ref.Kind, Name: ref.Name, Hash: hash[:]}
	}

	at := state.Stamp(time.Unix(1_800_000_000, 0))
	current := &iapmeshv1.Manifest{By: "admin/ana", At: at}
	for route := range 10 {
		current.Entries = append(current.Entries, version(route, changes))
	}

	entries := []store.Entry{state.PutManifest(current)}
	for n := range changes {
		differences := []*iapmeshv1.ManifestEntry{version(0, n)}
		digest := resource.Digest(hashes)
		past := &iapmeshv1.PastManifest{Differences: differences, Digest: digest[:], By: "admin/ana", At: at,
			ReplacedAt: at}
		entries = append(entries, store.Entry{Key: state.PastManifestPath(store.Revision{Index: uint64(n + 1)}),
			Value: must.Get(proto.Marshal(past))})
	}

	for batch := range slices.Chunk(entries, store.MaxOps) {
		committed, err := s.Commit(ctx, store.Txn{Puts: batch})
		if err == nil {
			err = s.Wait(ctx, committed)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// countingStore counts the entries that are read.
type countingStore struct {
	changelog.Store
	reads int
}

func (s *countingStore) Get(ctx context.Context, key string) (store.Entry, error) {
	s.reads++
	return s.Store.Get(ctx, key)
}

func (s *countingStore) ListBackward(ctx context.Context, prefix string) (iter.Seq[store.Entry], error) {
	entries, err := s.Store.ListBackward(ctx, prefix)
	return func(yield func(store.Entry) bool) {
		entries(func(e store.Entry) bool {
			s.reads++
			return yield(e)
		})
	}, err
}

func firstPage(t testing.TB, s changelog.Store) {
	page, err := changelog.List(t.Context(), s, &iapmeshv1.ListConfigChangesRequest{})
	if len(page.GetChanges()) != 20 || page.NextBefore == nil {
		t.Errorf("List = %v, %v; want 20 changes and a cursor for the next page", page, err)
	}
}

func compareUnchanged(t testing.TB, s changelog.Store, route string, dryRun bool) {
	must.Get(changelog.Compare(t.Context(), s, changelog.Proposal{By: "admin/ana",
		Request: &iapmeshv1.ApplyRequest{FromFiles: true, DryRun: dryRun},
		Changes: []*iapmeshv1.ResourceChange{{Kind: "Route", Name: route, Action: "unchanged"}}}))
}

// allocatedBy returns the bytes that f allocates. It takes the minimum of many runs, which excludes what the
// engines allocate in the background.
func allocatedBy(f func()) uint64 {
	least := uint64(math.MaxUint64)
	for range 50 {
		var before, after runtime.MemStats
		runtime.ReadMemStats(&before)
		f()
		runtime.ReadMemStats(&after)
		least = min(least, after.TotalAlloc-before.TotalAlloc)
	}
	return least
}

// This test is not parallel, because it measures the allocations of the whole process.
func TestFirstPageCostsTheSameWith100And10000Changes(t *testing.T) {
	var with100 uint64
	eachHistory(t, func(name string, changes int, s changelog.Store) {
		counted := &countingStore{Store: s}
		firstPage(t, counted)
		if counted.reads != 22 { // the manifest, the page, and one change that shows that there are more
			t.Errorf("%s, %d changes: %d entries were read, want 22", name, changes, counted.reads)
		}

		for dryRun, want := range map[bool]int{true: 0, false: 2} { // the manifest, and the writer's last apply
			counted.reads = 0
			compareUnchanged(t, counted, "r0", dryRun)
			if counted.reads != want {
				t.Errorf("%s, dry run %t: Compare read %d entries, want %d", name, dryRun, counted.reads, want)
			}
		}

		// This catches an engine that copies all entries before it yields the first.
		allocated := allocatedBy(func() { firstPage(t, s) })
		if changes == 100 {
			with100 = allocated
		} else if allocated > with100*11/10 {
			t.Errorf("%s: the first page allocates %d bytes with %d changes, want at most 10%% more than the %d bytes with 100 changes",
				name, allocated, changes, with100)
		}

		largest, err := changelog.List(t.Context(), s, &iapmeshv1.ListConfigChangesRequest{PageSize: 1 << 20})
		if got, want := len(largest.GetChanges()), min(changes+1, 200); got != want {
			t.Errorf("%s: the largest page has %d changes, want %d (error %v)", name, got, want, err)
		}
	})
}

// BenchmarkHistoryFirstPage measures the first page of "iapmesh history". Its cost should not depend on the
// number of changes. It grows with the number of resources, because each listed change is verified against
// its digest. Later pages, filters and old revisions also read all newer changes.
func BenchmarkHistoryFirstPage(b *testing.B) {
	eachHistory(b, func(name string, changes int, s changelog.Store) {
		b.Run(fmt.Sprintf("%s/%d", name, changes), func(b *testing.B) {
			b.ReportAllocs()
			for b.Loop() {
				firstPage(b, s)
			}
		})
	})
}

func BenchmarkCompareWithWholeHistory(b *testing.B) {
	eachHistory(b, func(name string, changes int, s changelog.Store) {
		b.Run(fmt.Sprintf("%s/%d", name, changes), func(b *testing.B) {
			for b.Loop() {
				compareUnchanged(b, s, "r1", false)
			}
		})
	})
}
