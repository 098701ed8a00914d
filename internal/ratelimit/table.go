package ratelimit

import (
	"maps"
	"sync"
	"time"
)

const (
	// reportEvery is the minimum interval between two rejections of one key for which Take sets its first
	// result to true.
	reportEvery = time.Minute
	// sweepEvery is how often a Table drops the keys that it no longer needs.
	sweepEvery = 10 * time.Second
)

// Limit allows a burst of Calls, and then one more call every Period/Calls. Both must be positive, and Period
// must be at least Calls nanoseconds.
type Limit struct {
	Calls  int
	Period time.Duration
}

// Table holds a token bucket per key, for limits that callers must not be able to reset. Unlike Limiter, it
// evicts a key only when its bucket has refilled. The zero value is ready to use, and is safe for concurrent
// use.
type Table[K comparable] struct {
	mu      sync.Mutex
	buckets map[K]bucket
	swept   time.Time
}

type bucket struct {
	each    time.Duration // time to refill one token
	full    time.Time     // when the bucket will be full
	quietTo time.Time     // Take returns first=false until this time
}

// Call holds the arguments of [Table.Take].
type Call[K comparable] struct {
	Key   K
	Limit Limit // if a key's limit changes, tokens already used stay used
	// When the table holds MaxKeys keys, a new key uses the bucket of the Shared key instead. Shared must have
	// few distinct values, because it is exempt from MaxKeys.
	MaxKeys int
	Shared  K
}

// Take consumes a token and returns 0, or rejects the call and returns how long the key must wait for its
// next token. A rejected call consumes no token. It sets first to true for at most one rejection per key per
// minute.
func (t *Table[K]) Take(c Call[K]) (wait time.Duration, first bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	now := time.Now() // monotonic, so steps of the node's clock have no effect
	t.sweep(now)
	b, known := t.buckets[c.Key]
	if !known && len(t.buckets) >= c.MaxKeys {
		c.Key = c.Shared
		b = t.buckets[c.Key]
	}
	wait = b.take(c.Limit, now)
	first = wait > 0 && !now.Before(b.quietTo)
	if first {
		b.quietTo = now.Add(reportEvery)
	}
	t.buckets[c.Key] = b
	return wait, first
}

// sweep drops the buckets that are equivalent to a new bucket. t.mu must be held.
func (t *Table[K]) sweep(now time.Time) {
	if t.buckets == nil {
		t.buckets = map[K]bucket{}
	}
	if now.Sub(t.swept) < sweepEvery {
		return
	}
	t.swept = now
	maps.DeleteFunc(t.buckets, func(_ K, b bucket) bool { return b.full.Before(now) && b.quietTo.Before(now) })
}

// take consumes a token and returns 0, or returns the time until a token is available.
func (b *bucket) take(l Limit, now time.Time) time.Duration {
	interval := l.Period / time.Duration(l.Calls)
	missing := max(0, b.full.Sub(now))
	if missing > 0 && interval != b.each {
		used := min(float64(missing)/float64(b.each), float64(l.Calls))
		missing = time.Duration(used * float64(interval))
	}
	missing = min(missing, interval*time.Duration(l.Calls))
	wait := max(0, missing-interval*time.Duration(l.Calls-1))
	if wait == 0 {
		missing += interval
	}
	b.each, b.full = interval, now.Add(missing)
	return wait
}
