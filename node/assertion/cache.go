package assertion

import (
	"hash/maphash"
	"time"

	"github.com/iapmesh/iapmesh/internal/fallback"
	"github.com/iapmesh/iapmesh/node/internal/tokencache"
)

const defaultCacheSize = 1 << 14

// issued is a token and what it says. It never changes.
type issued struct {
	hash               uint64
	subject            Subject
	group, issuer, kid string
	names              naming
	told               Assertion
	until              time.Time // used again before
}

// naming says which groups of the user a token names: "all", "none", or those that policies name for a route.
type naming struct {
	groups   string
	route    string
	policies [32]byte // their digest
}

// counts reports whether the token may be used again. A clock that was set back makes it one of the future.
func (i *issued) counts(now time.Time) bool {
	left := i.until.Sub(now)
	return 0 < left && left <= reuseFor
}

// cache holds the tokens that may be used again. A lost race costs one more signature.
type cache struct{ tokencache.Table[issued] }

func newCache(size int) *cache {
	fallback.Positive(&size, defaultCacheSize)
	return &cache{tokencache.NewTable[issued](size)}
}

func (c *cache) hash(i *issued) uint64 {
	var h maphash.Hash
	h.SetSeed(c.Seed)
	h.WriteString(i.subject.Session)
	h.WriteByte(0)
	h.WriteString(i.subject.Identity.Subject)
	h.WriteByte(0)
	h.WriteString(i.group)
	h.WriteByte(0)
	h.WriteString(i.names.route)
	return h.Sum64()
}

// get returns a token that says exactly what want does, by the same key, and may still be used.
func (c *cache) get(want *issued, now time.Time) *issued {
	bucket := c.Bucket(want.hash)
	for n := range bucket {
		have := bucket[n].Load()
		if have != nil && have.hash == want.hash && have.counts(now) && have.kid == want.kid &&
			have.issuer == want.issuer && have.names == want.names &&
			have.group == want.group && have.subject.Session == want.subject.Session &&
			have.subject.Until.Equal(want.subject.Until) && same(have.subject.Identity, want.subject.Identity) {
			return have
		}
	}
	return nil
}

// put replaces what said it before, an empty slot, a spent token, or the one that is spent first.
func (c *cache) put(i *issued, now time.Time) {
	c.Put(i.hash, i, func(have *issued) (bool, int64) {
		return have.hash == i.hash || !have.counts(now), have.until.UnixNano()
	})
}
