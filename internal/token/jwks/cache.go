// Package jwks fetches and caches the public keys of identity providers and of the platforms of services, and
// verifies signatures with them.
//
// Invariants. An entry of a key set that cannot be used does not spoil the others. One fetch runs at a time.
// Tokens that anybody can send cause a fetch at most every ten seconds. If the keys cannot be fetched, the
// error is Unavailable: the token may be good.
//
// It leaves to others the claims of a token, and to call Fetch when it is Due.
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
	refreshEach = 5 * time.Minute  // for so long, a key that was withdrawn may still count
	retryEach   = 30 * time.Second // after a failure
	limitedEach = 10 * time.Second
	// While an issuer does not answer, its keys count for a day. A token signed later than that could be of a
	// thief whose key the issuer has withdrawn.
	keepFor = 24 * time.Hour
)

// ErrSignature says that no key of the issuer has signed a token.
var ErrSignature = fault.New(fault.Unauthenticated, "no key of the issuer has signed the token")

// Refetch says whether the keys are fetched again for a token that no known key verifies.
type Refetch int

// The values of Refetch.
const (
	Never   Refetch = iota
	Limited         // at most every ten seconds: for tokens that anybody can send
	Always          // for tokens that came from the issuer itself, which may have just rotated its key
)

// Config says where the keys are.
type Config struct {
	Client *http.Client // of fetch.NewClient
	Now    func() time.Time
	URL    string // of the key set; with Issuers, of a discovery document whose jwks_uri names it
	// The discovery document must name one of these as its issuer. A slash at the end makes no difference.
	Issuers []string
	Bundle  bool // the key set is a SPIFFE bundle
}

// Cache has the keys of one issuer. It is safe for concurrent use.
type Cache struct {
	cfg     Config
	current atomic.Pointer[held] // nil: no keys yet
	turn    chan struct{}        // full while a fetch runs

	mu    sync.Mutex
	begun uint64    // how many fetches; guarded by mu
	ended time.Time // of the last fetch; guarded by mu
	err   error     // why that failed; guarded by mu
}

type held struct {
	keys  *Keys
	until time.Time // zero: for ever
}

// New makes a Cache that fetches its keys when they are first needed.
func New(cfg Config) *Cache { return &Cache{cfg: cfg, turn: make(chan struct{}, 1)} }

// Fixed makes a Cache that has these keys, and never fetches any.
func Fixed(keys *Keys) *Cache {
	c := &Cache{}
	c.current.Store(&held{keys: keys})
	return c
}

// Known returns the keys that count now; nil if there are none.
func (c *Cache) Known() *Keys {
	h := c.current.Load()
	if h == nil || !h.until.IsZero() && clock.Elapsed(h.until, c.cfg.Now()) >= 0 {
		return nil
	}
	return h.keys
}

// Verify returns the payload of a token, and the keys of which one has signed it. An error is ErrSignature,
// or Unavailable if the last fetch has failed.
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
	err := c.inTurn(ctx, func(again bool) error {
		if again || refetch == Limited && c.since() < limitedEach {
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

// VerifyCompact is Verify for a token in the compact serialization. Invalid: it is none, or it is not signed
// with one of the Algorithms.
func (c *Cache) VerifyCompact(ctx context.Context, token string, refetch Refetch) ([]byte, error) {
	signed, err := jose.ParseSignedCompact(token, Algorithms)
	if err != nil {
		return nil, fault.New(fault.Invalid, "it is not a token signed with an algorithm such as RS256")
	}
	payload, _, err := c.Verify(ctx, signed, refetch)
	return payload, err
}

// VerifySignature is VerifyCompact for a token that came from the issuer itself. It implements oidc.KeySet.
func (c *Cache) VerifySignature(ctx context.Context, token string) ([]byte, error) {
	return c.VerifyCompact(ctx, token, Always)
}

// Due reports whether the keys should be fetched although no token asks for them.
func (c *Cache) Due() bool {
	wait := refreshEach
	if c.Err() != nil {
		wait = retryEach
	}
	return c.cfg.Client != nil && len(c.turn) == 0 && c.since() >= wait
}

// Fetch fetches the keys, unless they are Fixed or were fetched a moment ago. Its errors are Unavailable.
func (c *Cache) Fetch(ctx context.Context) error {
	if c.cfg.Client == nil {
		return nil
	}
	return c.inTurn(ctx, func(bool) error {
		if c.since() < limitedEach {
			return c.Err()
		}
		return c.fetch(ctx)
	})
}

// Err says why the last fetch has failed; nil if it has not.
func (c *Cache) Err() error {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.err
}

// since is the time since the last fetch ended.
func (c *Cache) since() time.Duration {
	c.mu.Lock()
	defer c.mu.Unlock()
	return clock.Elapsed(c.ended, c.cfg.Now())
}

// inTurn calls f when no fetch runs. again says that one began and ended while the caller waited. One that
// began earlier does not count: it may have missed a new key.
func (c *Cache) inTurn(ctx context.Context, f func(again bool) error) error {
	begun := func() uint64 {
		c.mu.Lock()
		defer c.mu.Unlock()
		return c.begun
	}
	before := begun()
	select {
	case c.turn <- struct{}{}:
		defer func() { <-c.turn }()
		return f(begun() != before)
	case <-ctx.Done():
		return fault.New(fault.Unavailable, "wait for %.200s: %w", c.cfg.URL, context.Cause(ctx))
	}
}

// fetch needs the turn.
func (c *Cache) fetch(ctx context.Context) error {
	c.mu.Lock()
	c.begun++
	c.mu.Unlock()
	keys, err := c.get(ctx)
	if err == nil {
		c.current.Store(&held{keys, c.cfg.Now().Add(keepFor)})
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

// IsIssuer reports whether a name is one of the issuers. A slash at the end makes no difference.
func IsIssuer(issuers []string, name string) bool {
	return slices.ContainsFunc(issuers,
		func(issuer string) bool { return strings.TrimSuffix(issuer, "/") == strings.TrimSuffix(name, "/") })
}
