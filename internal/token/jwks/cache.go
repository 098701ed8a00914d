// Package jwks fetches and caches the public keys of identity providers and of the platforms that services
// run on, and verifies signatures with them.
//
// Invariants: An unusable entry in a key set does not affect the other entries. Only one fetch runs at a
// time. Untrusted tokens trigger a fetch at most every ten seconds. If the keys cannot be fetched, the error
// is Unavailable, because the token may be valid.
//
// Callers must check a token's claims, and call Fetch when Due returns true.
package jwks

import (
	"context"
	"net/http"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/go-jose/go-jose/v4"

	"github.com/iapmesh/iapmesh/internal/clock"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/fetch"
)

const (
	refreshEach = 5 * time.Minute  // a withdrawn key may stay trusted for this long
	retryEach   = 30 * time.Second // refresh interval after a failure
	limitedEach = 10 * time.Second
	// While an issuer is unreachable, its cached keys stay trusted for a day. After that, a token might be
	// signed with a stolen key that the issuer has withdrawn.
	keepFor = 24 * time.Hour
)

// ErrSignature indicates that none of the issuer's keys signed a token.
var ErrSignature = fault.New(fault.Unauthenticated, "no key of the issuer has signed the token")

// Refetch specifies whether to fetch the keys again when no cached key verifies a token.
type Refetch int

// The values of Refetch.
const (
	Never   Refetch = iota
	Limited         // at most every ten seconds, for tokens that anyone can send
	Always          // for tokens that came from the issuer itself, which may have just rotated its key
)

// Config specifies where a Cache fetches its keys.
type Config struct {
	Client *http.Client // created by fetch.NewClient
	Now    func() time.Time
	// URL locates the key set or, if Issuers is set, a discovery document whose jwks_uri points to the key set.
	URL string
	// Issuers lists the accepted values of the discovery document's issuer. Trailing slashes are ignored.
	Issuers []string
	Bundle  bool // the key set is a SPIFFE bundle
}

// Cache holds the keys of one issuer. It is safe for concurrent use.
type Cache struct {
	cfg     Config
	current atomic.Pointer[cachedKeys] // nil until the first successful fetch
	turn    chan struct{}              // semaphore held during a fetch

	mu    sync.Mutex
	begun uint64    // number of fetches started; guarded by mu
	ended time.Time // when the last fetch finished; guarded by mu
	err   error     // error of the last fetch; guarded by mu
}

type cachedKeys struct {
	keys  *Keys
	until time.Time // expiry; zero means never
}

// New returns a Cache that fetches its keys when they are first needed.
func New(cfg Config) *Cache { return &Cache{cfg: cfg, turn: make(chan struct{}, 1)} }

// Fixed returns a Cache that holds the given keys and never fetches.
func Fixed(keys *Keys) *Cache {
	c := &Cache{}
	c.current.Store(&cachedKeys{keys: keys})
	return c
}

// Known returns the cached keys, or nil if there are none or they have expired.
func (c *Cache) Known() *Keys {
	h := c.current.Load()
	if h == nil || !h.until.IsZero() && clock.Elapsed(h.until, c.cfg.Now()) >= 0 {
		return nil
	}
	return h.keys
}

// Verify returns a token's payload, and the key set that verified it. If no key matches, it returns
// ErrSignature, or an Unavailable error if the last fetch failed.
func (c *Cache) Verify(
	ctx context.Context, signed *jose.JSONWebSignature, refetch Refetch,
) ([]byte, *Keys, error) {
	keys := c.Known()
	if payload, ok := keys.verify(signed); ok {
		return payload, keys, nil
	}

	if refetch == Never || c.cfg.Client == nil {
		return nil, nil, ErrSignature
	}

	err := c.exclusive(ctx, func(refreshed bool) error {
		if refreshed || refetch == Limited && c.since() < limitedEach {
			return c.Err()
		}
		return c.fetch(context.WithoutCancel(ctx)) // other tokens wait for the result
	})

	if newer := c.Known(); newer != keys {
		if payload, ok := newer.verify(signed); ok {
			return payload, newer, nil
		}
	}
	if err != nil {
		return nil, nil, err
	}
	return nil, nil, ErrSignature
}

// VerifyCompact is like Verify, for a token in compact serialization. It returns an Invalid error if the
// token is malformed or not signed with one of the Algorithms.
func (c *Cache) VerifyCompact(ctx context.Context, token string, refetch Refetch) ([]byte, error) {
	signed, err := jose.ParseSignedCompact(token, Algorithms)
	if err != nil {
		return nil, fault.New(fault.Invalid, "it is not a token signed with an algorithm such as RS256")
	}
	payload, _, err := c.Verify(ctx, signed, refetch)
	return payload, err
}

// VerifySignature is like VerifyCompact, for a token that came from the issuer itself. It implements
// oidc.KeySet.
func (c *Cache) VerifySignature(ctx context.Context, token string) ([]byte, error) {
	return c.VerifyCompact(ctx, token, Always)
}

// Due reports whether it is time for a periodic refresh of the keys.
func (c *Cache) Due() bool {
	wait := refreshEach
	if c.Err() != nil {
		wait = retryEach
	}
	return c.cfg.Client != nil && len(c.turn) == 0 && c.since() >= wait
}

// Fetch fetches the keys, unless they are fixed or were fetched in the last ten seconds. All errors have kind
// Unavailable.
func (c *Cache) Fetch(ctx context.Context) error {
	if c.cfg.Client == nil {
		return nil
	}
	return c.exclusive(ctx, func(bool) error {
		if c.since() < limitedEach {
			return c.Err()
		}
		return c.fetch(ctx)
	})
}

// Err returns the error of the last fetch, or nil if it succeeded.
func (c *Cache) Err() error {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.err
}

// since returns the time since the last fetch finished.
func (c *Cache) since() time.Duration {
	c.mu.Lock()
	defer c.mu.Unlock()
	return clock.Elapsed(c.ended, c.cfg.Now())
}

// exclusive calls f while no other fetch is running. The refreshed argument is true if a fetch both started
// and finished while the caller waited. A fetch that started earlier does not count, because it may have
// missed a new key.
func (c *Cache) exclusive(ctx context.Context, f func(refreshed bool) error) error {
	fetchCount := func() uint64 {
		c.mu.Lock()
		defer c.mu.Unlock()
		return c.begun
	}
	before := fetchCount()
	select {
	case c.turn <- struct{}{}:
		defer func() { <-c.turn }()
		return f(fetchCount() != before)
	case <-ctx.Done():
		return fault.New(fault.Unavailable, "wait for %.200s: %w", c.cfg.URL, context.Cause(ctx))
	}
}

// fetch downloads and caches the keys. The caller must hold c.turn.
func (c *Cache) fetch(ctx context.Context) error {
	c.mu.Lock()
	c.begun++
	c.mu.Unlock()
	keys, err := c.get(ctx)
	if err == nil {
		c.current.Store(&cachedKeys{keys, c.cfg.Now().Add(keepFor)})
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	c.ended, c.err = c.cfg.Now(), err
	return err
}

func (c *Cache) get(ctx context.Context) (*Keys, error) {
	at := c.cfg.URL
	if len(c.cfg.Issuers) > 0 {
		var about struct {
			Issuer string `json:"issuer"`
			JWKS   string `json:"jwks_uri"`
		}
		if err := fetch.JSON(ctx, c.cfg.Client, at, &about); err != nil {
			return nil, err
		}
		if !IsIssuer(c.cfg.Issuers, about.Issuer) || fetch.HTTPS(about.JWKS) == nil {
			return nil, fault.New(fault.Unavailable, "%.200s: belongs to issuer %.200q with keys at %.200q: "+
				"check the issuer", at, about.Issuer, about.JWKS)
		}
		at = about.JWKS
	}

	body, err := fetch.Get(ctx, c.cfg.Client, at)
	if err != nil {
		return nil, err
	}

	keys, err := Parse(body, c.cfg.Bundle)
	if err != nil {
		return nil, fault.New(fault.Unavailable, "%.200s: %w", at, err)
	}
	return keys, nil
}

// IsIssuer reports whether name is one of the issuers, ignoring trailing slashes.
func IsIssuer(issuers []string, name string) bool {
	return slices.ContainsFunc(issuers,
		func(issuer string) bool { return strings.TrimSuffix(issuer, "/") == strings.TrimSuffix(name, "/") })
}
