// Package ratelimit limits how often each of many clients may call a server.
package ratelimit

import (
	"math"
	"net/netip"
	"sync"
	"time"

	"golang.org/x/time/rate"
)

// maxKeys limits the number of keys in a Limiter, to bound its memory use.
const maxKeys = 10_000

// Limiter limits the rate of calls per key, such as per client. It resets all keys when it holds too many,
// because an attacker may be able to create arbitrary keys.
type Limiter struct {
	Rate  rate.Limit // calls per second
	Burst int

	buckets Buckets[string]
}

// Allow counts a call, and reports whether the limit allows it.
func (l *Limiter) Allow(key string, now time.Time) bool { return l.take(key, now, 1) }

// Refund reverses a call that Allow counted, for limits that count only failures.
func (l *Limiter) Refund(key string, now time.Time) { l.take(key, now, -1) }

func (l *Limiter) take(key string, now time.Time, n int) bool {
	return l.buckets.get(key, l.Rate, l.Burst, maxKeys).AllowN(now, n)
}

// Buckets holds a token bucket per key, and never evicts a key. It is for keys that clients cannot forge,
// such as the IDs of enrolled nodes. The zero value is ready to use, and is safe for concurrent use.
type Buckets[K comparable] struct {
	mu    sync.Mutex
	rates map[K]*rate.Limiter // guarded by mu
}

// Of returns the bucket of a key. The first call for the key sets its limit and burst.
func (b *Buckets[K]) Of(key K, limit rate.Limit, burst int) *rate.Limiter {
	return b.get(key, limit, burst, math.MaxInt)
}

func (b *Buckets[K]) get(key K, limit rate.Limit, burst, forgetAt int) *rate.Limiter {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.rates == nil || len(b.rates) >= forgetAt {
		b.rates = map[K]*rate.Limiter{}
	}
	if b.rates[key] == nil {
		b.rates[key] = rate.NewLimiter(limit, burst)
	}
	return b.rates[key]
}

// Network returns the address range that one client controls: its IPv4 address, or the /64 network of its
// IPv6 address. It returns the zero Prefix for an invalid address.
func Network(a netip.Addr) netip.Prefix {
	a = a.Unmap().WithZone("")
	bits := a.BitLen()
	if a.Is6() {
		bits = 64
	}
	p, _ := a.Prefix(bits)
	return p
}
