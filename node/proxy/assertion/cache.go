package assertion

import (
	"hash/maphash"
	"time"

	"github.com/iapmesh/iapmesh/internal/fallback"
	"github.com/iapmesh/iapmesh/node/signin/tokencache"
)

const defaultCacheSize = 1 << 14

// issued is a cached token with the inputs from which it was created. It is immutable.
type issued struct {
	hash               uint64
	subject            Subject
	group, issuer, kid string
	username           string
	names              naming
	result             Assertion
	until              time.Time // end of the reuse period
}

// naming specifies which of the user's groups a token lists: "all", "none", or the groups that a route's
// policies refer to.
type naming struct {
	groups   string
	bare     bool // without the provider's name
	route    string
	policies [32]byte // digest of the policies
}

// valid reports whether the token may be reused. It returns false for a token that appears to come from the
// future because the clock was set back.
func (i *issued) valid(now time.Time) bool {
	left := i.until.Sub(now)
	return 0 < left && left <= reuseFor
}

// cache holds reusable tokens. Losing a race only costs an extra signature.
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

// get returns a reusable token with the same claims and signing key as want, or nil.
func (c *cache) get(want *issued, now time.Time) *issued {
	bucket := c.Bucket(want.hash)
	for n := range bucket {
		have := bucket[n].Load()
		if have != nil && have.hash == want.hash && have.valid(now) && have.kid == want.kid &&
			have.issuer == want.issuer && have.names == want.names && have.username == want.username &&
			have.group == want.group && have.subject.Session == want.subject.Session &&
			have.subject.Until.Equal(want.subject.Until) && same(have.subject.Identity, want.subject.Identity) {
			return have
		}
	}
	return nil
}

// put stores a token. It uses the slot of an older token with the same hash, an empty slot, or the slot of an
// expired token. If there is none, it evicts the token that expires first.
func (c *cache) put(i *issued, now time.Time) {
	c.Put(i.hash, i, func(have *issued) (bool, int64) {
		return have.hash == i.hash || !have.valid(now), have.until.UnixNano()
	})
}
