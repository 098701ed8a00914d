package directory

import (
	"context"
	"hash/maphash"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/wait"
)

const (
	// maxDirty is the number of changed records above which a full scan is used instead of individual reads.
	maxDirty = 10_000
	// concurrentReads lets a node keep up with an etcd in another region.
	concurrentReads = 256
	// refreshEvery is how often Run refreshes the directory, so that queries rarely have to.
	refreshEvery = time.Second
)

// Config configures a Mirror. All fields are required.
type Config struct {
	Records store.Records
	Prefix  string // a record's key is Prefix followed by its ID
	// Term returns the term in which this node is the leader, or zero if it is not.
	Term func() store.Term
	// Decode converts a record to an entry, or returns nil if the record should not be indexed. After an
	// Unavailable error it is called again later. Any other error marks the record as corrupt. Calls are never
	// concurrent.
	Decode func(store.Entry) (*Entry, error)
}

// Mirror keeps a directory in sync with the stored records. Notifications only mark records as dirty, and
// Snapshot reads them again, so the order of notifications does not matter.
type Mirror struct {
	cfg  Config
	seed maphash.Seed

	refreshing chan struct{} // a lock that respects contexts; it guards the next four fields
	working    *Snapshot
	published  *Snapshot
	pending    []*Entry // decoded by the running refresh, and not yet in working
	probe      Entry    // scratch space for find

	mu       sync.Mutex
	dirty    map[string]bool // changed keys; nil if any record may have changed
	watching bool
	term     store.Term // the term at the last refresh
}

// NewMirror returns a Mirror that has not read any record yet.
func NewMirror(cfg Config) *Mirror {
	return &Mirror{cfg: cfg, seed: maphash.MakeSeed(), refreshing: make(chan struct{}, 1),
		working: newSnapshot()}
}

// Records returns the store through which this node must write, so that snapshots reflect the node's own
// writes.
func (m *Mirror) Records() store.Records { return observed{m.cfg.Records, m} }

type records = store.Records // the name Records would clash with the interface's method

type observed struct {
	records
	mirror *Mirror
}

// WriteRecords writes the records and marks their keys as dirty. It marks them even after an error, because
// the write may have been applied.
func (o observed) WriteRecords(ctx context.Context, t store.Txn) error {
	keys := append([]string{}, t.Deletes...)
	for _, e := range t.Puts {
		keys = append(keys, e.Key)
	}

	defer o.mirror.markDirty(keys)
	return o.records.WriteRecords(ctx, t)
}

// markDirty marks records as changed. If keys is nil, it marks all records.
func (m *Mirror) markDirty(keys []string) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if keys == nil || m.dirty == nil || len(m.dirty)+len(keys) > maxDirty {
		m.dirty = nil
		return
	}

	for _, key := range keys {
		m.dirty[key] = true
	}
}

// takeDirty returns the keys to read again, or nil for all.
func (m *Mirror) takeDirty() map[string]bool {
	term := m.cfg.Term()
	m.mu.Lock()
	defer m.mu.Unlock()

	// Rescan after an election, because a new leader's watch may lag behind its predecessor's last writes. From
	// then on, the leader is the only writer.
	elected, unwatched := term != 0 && term != m.term, term == 0 && !m.watching
	dirty := m.dirty
	m.dirty, m.term = map[string]bool{}, term
	if elected || unwatched {
		return nil
	}
	return dirty
}

func (m *Mirror) lock(ctx context.Context) error {
	select {
	case m.refreshing <- struct{}{}:
		return nil
	case <-ctx.Done():
		return fault.New(fault.Unavailable, "this node is still reading the sign-ins: %w", context.Cause(ctx))
	}
}

func (m *Mirror) unlock() { <-m.refreshing }

// Snapshot returns the directory. On the leader it includes every write that has returned.
func (m *Mirror) Snapshot(ctx context.Context) (*Snapshot, error) {
	if err := m.lock(ctx); err != nil {
		return nil, err
	}
	defer m.unlock()

	dirty := m.takeDirty()
	if dirty != nil && len(dirty) == 0 {
		return m.published, nil
	}

	keys := slices.Collect(maps.Keys(dirty))
	if err := m.refresh(ctx, keys); err != nil {
		m.markDirty(keys)
		return nil, err
	}

	m.published = m.working.clone()
	return m.published, nil
}

// refresh rereads the records with the given keys, or all records if keys is nil.
func (m *Mirror) refresh(ctx context.Context, keys []string) error {
	// Insert the decoded records even after an error, so that the next attempt does not decode them again.
	defer func() {
		m.working.insert(m.pending)
		m.pending = nil
	}()

	if keys == nil {
		return m.scan(ctx)
	}

	for batch := range slices.Chunk(keys, concurrentReads) {
		values, errs := make([][]byte, len(batch)), make([]error, len(batch))
		var reads sync.WaitGroup
		for i, key := range batch {
			reads.Go(func() { values[i], errs[i] = m.cfg.Records.Record(ctx, key) })
		}
		reads.Wait()

		for i, key := range batch {
			switch {
			case fault.Is(errs[i], fault.NotFound):
				delete(m.working.damaged, m.idOf(key))
				m.working.remove(m.working.get(m.idOf(key)))
			case errs[i] != nil:
				return errs[i]
			default:
				old := m.find(m.idOf(key))
				if err := m.update(store.Entry{Key: key, Value: values[i]}, old); err != nil {
					return err
				}
			}
		}
	}
	return nil
}

func (m *Mirror) idOf(key string) string { return strings.TrimPrefix(key, m.cfg.Prefix) }

// find is like m.working.get, but does not allocate, because a sweep calls it for each record.
func (m *Mirror) find(id string) *Entry {
	m.probe.ID = id
	return m.working.sets[byID].Get(indexes[byID].item(&m.probe))
}

// scan compares all records with the directory. Both are ordered by ID.
func (m *Mirror) scan(ctx context.Context) error {
	clear(m.working.damaged)
	rest := slices.AppendSeq(make([]*Entry, 0, m.working.sets[byID].Len()), m.working.all(byID))

	for record, err := range m.cfg.Records.Records(ctx) {
		if err != nil {
			return err
		}

		var old *Entry
		for id := m.idOf(record.Key); len(rest) > 0 && rest[0].ID <= id; rest = rest[1:] {
			if rest[0].ID == id {
				old = rest[0]
			} else {
				m.working.remove(rest[0])
			}
		}
		if err := m.update(record, old); err != nil {
			return err
		}
	}

	for _, deleted := range rest {
		m.working.remove(deleted)
	}
	return nil
}

// Decode returns the entry of a record that the caller has read. It calls Config.Decode only if the directory
// lacks this version of the record, so call Snapshot first.
func (m *Mirror) Decode(ctx context.Context, record store.Entry) (*Entry, error) {
	if err := m.lock(ctx); err != nil {
		return nil, err
	}
	defer m.unlock()

	if e := m.find(m.idOf(record.Key)); e != nil && e.checksum == maphash.Bytes(m.seed, record.Value) {
		return e, nil
	}
	return m.cfg.Decode(record)
}

// update decodes a record only if it has changed, so a repeated or interrupted scan is cheap. old is the
// record's current entry, or nil.
func (m *Mirror) update(record store.Entry, old *Entry) error {
	id, checksum := m.idOf(record.Key), maphash.Bytes(m.seed, record.Value)
	if old != nil && old.checksum == checksum {
		return nil
	}

	e, err := m.cfg.Decode(record)
	if fault.Is(err, fault.Unavailable) {
		return err
	}

	m.working.remove(old)
	delete(m.working.damaged, id)
	switch {
	case err != nil:
		m.working.damaged[id] = err
	case e != nil:
		e.checksum = checksum
		m.pending = append(m.pending, e)
	}
	return nil
}

// Run follows the writes of other nodes until ctx is canceled. While there is no watch, a node that is not
// the leader scans all records for each snapshot.
func (m *Mirror) Run(ctx context.Context) {
	var watch sync.WaitGroup
	defer watch.Wait()
	watch.Go(func() {
		for range wait.NowAndTicks(ctx, refreshEvery) {
			_ = m.cfg.Records.WatchRecords(ctx, func(keys []string) { // the engine logs its own outages
				m.markDirty(keys)
				m.setWatching(true)
			})
			m.setWatching(false)
		}
	})

	for range wait.Ticks(ctx, refreshEvery) {
		if m.isWatching() {
			_, _ = m.Snapshot(ctx) // the next query reports the error
		}
	}
}

func (m *Mirror) setWatching(watching bool) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.watching = watching
}

func (m *Mirror) isWatching() bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.watching
}
