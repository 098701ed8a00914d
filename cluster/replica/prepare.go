package replica

import (
	"sync"

	"github.com/iapmesh/iapmesh/cluster/store"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// cachedCommits is the size of the commit cache. A stream can lag this many commits behind the other streams
// and still reuse their prepared commits.
const cachedCommits = 256

// preparedCommit is a commit that has been trimmed and classified for followers. It is shared between streams
// and must not be modified.
type preparedCommit struct {
	revision *iapmeshv1.Revision
	entries  []preparedEntry
}

type preparedEntry struct {
	message   *iapmeshv1.Entry
	recipient string // the only follower that receives the entry, or "" for all followers
	routine   bool
}

// prepare applies the Trim, Recipient and Routine callbacks to each entry of a commit.
func (cfg *ServerConfig) prepare(c store.Change) *preparedCommit {
	p := &preparedCommit{revision: revisionProto(c.Revision), entries: make([]preparedEntry, len(c.Entries))}
	for i, e := range c.Entries {
		prepared := &p.entries[i]
		prepared.message = &iapmeshv1.Entry{Key: e.Key, Revision: p.revision, Deleted: e.Deleted}
		prepared.routine = cfg.Routine != nil && cfg.Routine(e)
		if !e.Deleted {
			prepared.message.Value = cfg.Trim(e.Key, e.Value)
			prepared.recipient = cfg.Recipient(e.Key, e.Value)
		}
	}
	return p
}

// filter returns the entries of the commit that the given follower receives, and whether they are all
// routine.
func (p *preparedCommit) filter(to *outgoing, admit func(string) bool) (_ *iapmeshv1.Change, routine bool) {
	change, routine := &iapmeshv1.Change{Revision: p.revision}, true
	for i, e := range p.entries {
		if e.recipient != "" && e.recipient != to.node && !to.relays || !admit(e.message.Key) {
			continue
		}

		if change.Entries == nil {
			change.Entries = make([]*iapmeshv1.Entry, 0, len(p.entries)-i)
		}
		change.Entries = append(change.Entries, e.message)
		routine = routine && e.routine
	}
	return change, routine
}

// commitCache caches recent prepared commits, so that each commit is prepared only once for all streams.
type commitCache struct {
	mu    sync.Mutex
	slots [cachedCommits]cachedCommit // indexed by the revision's Index modulo cachedCommits
}

type cachedCommit struct {
	// A restored etcd can reuse a revision, so a commit is also identified by the address of its entries, which
	// the store shares between watches.
	revision store.Revision
	first    *store.Entry

	get func() *preparedCommit
}

func (cache *commitCache) get(cfg *ServerConfig, c store.Change) *preparedCommit {
	if len(c.Entries) == 0 {
		return cfg.prepare(c)
	}

	cache.mu.Lock()
	slot := &cache.slots[c.Revision.Index%cachedCommits]
	if slot.revision != c.Revision || slot.first != &c.Entries[0] {
		*slot = cachedCommit{revision: c.Revision, first: &c.Entries[0],
			get: sync.OnceValue(func() *preparedCommit { return cfg.prepare(c) })}
	}
	get := slot.get
	cache.mu.Unlock()

	return get()
}
