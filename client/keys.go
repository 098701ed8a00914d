package app

import (
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"encoding/json"
	"io"
	"log/slog"
	"net/http"
	"sync"
	"time"

	"github.com/go-jose/go-jose/v4"

	"github.com/iapmesh/iapmesh/internal/fault"
)

const (
	fetchTimeout = 10 * time.Second // a region that is only slow must not refuse its users
	// A key that was fetched before is good enough after waiting so long for a new one.
	oldKeyAfter = time.Second
	keysMaxAge  = time.Minute // as the mesh's Cache-Control says
	keysMinAge  = time.Second // between fetches for unknown kids, which anybody can send
	keysLimit   = time.Hour   // a set that could not be renewed is forgotten
	maxKeySet   = 256 << 10
)

// keySet caches keys by kid. It fetches all URLs again when the key is a minute old or unknown. The first
// answer that has the key is enough, so that a URL which hangs delays nobody whose key another one knows. A
// URL that does not answer keeps the keys that it gave before: a region which is cut off does not sign
// everybody out of its applications.
type keySet struct {
	urls   []string
	client *http.Client
	log    *slog.Logger
	now    func() time.Time

	mu       sync.Mutex    // guards all below
	sets     []fetchedSet  // by index of urls
	fetched  time.Time     // when the last fetch began
	answered bool          // by any URL since then
	pending  int           // fetches under way
	progress chan struct{} // closed when the next URL has answered or failed; nil: no fetch is under way
}

type fetchedSet struct {
	keys map[string]*ecdsa.PublicKey
	at   time.Time
}

func newKeySet(c Config) *keySet {
	return &keySet{urls: c.JWKS, client: c.Client, log: c.Logger, now: c.Now,
		sets: make([]fetchedSet, len(c.JWKS))}
}

// find returns the key of that id: Unauthenticated if no set has it, Unavailable if none could be fetched.
func (k *keySet) find(ctx context.Context, kid string) (*ecdsa.PublicKey, error) {
	key, progress, err := k.lookup(kid, true)
	enough := time.NewTimer(oldKeyAfter)
	defer enough.Stop()
	for late := false; progress != nil && (key == nil || !late); key, progress, err = k.lookup(kid, false) {
		select {
		case <-progress:
		case <-enough.C:
			late = true
		case <-ctx.Done():
			return nil, fault.New(fault.Unavailable, "key %.80q: %w", kid, ctx.Err())
		}
	}
	return key, err
}

// lookup returns the key as far as it is known, and what to wait for if a fetch may know better. It begins a
// fetch if it may and the key needs one.
func (k *keySet) lookup(
	kid string, mayFetch bool,
) (key *ecdsa.PublicKey, progress <-chan struct{}, err error) {
	k.mu.Lock()
	defer k.mu.Unlock()
	now := k.now()
	for _, set := range k.sets {
		if found, age := set.keys[kid], now.Sub(set.at).Abs(); found != nil && age < keysMaxAge {
			return found, nil, nil
		} else if found != nil && age < keysLimit {
			key = found
		}
	}
	age := now.Sub(k.fetched).Abs()
	if mayFetch && len(k.urls) > 0 && (age >= keysMaxAge || key == nil && age >= keysMinAge) {
		k.refresh(now)
	}
	switch {
	case key != nil:
	case !k.answered:
		err = fault.New(fault.Unavailable, "key %.80q: none of %d key sets could be fetched", kid, len(k.urls))
	default:
		err = fault.New(fault.Unauthenticated, "key %.80q is in no key set of the mesh", kid)
	}
	return key, k.progress, err
}

// refresh fetches every URL; k.mu is held. Each fetch ends by itself, whoever waits for it: it serves all
// requests.
func (k *keySet) refresh(now time.Time) {
	k.fetched, k.answered = now, false
	if k.pending += len(k.urls); k.progress == nil {
		k.progress = make(chan struct{})
	}
	for i, url := range k.urls {
		go func() {
			ctx, cancel := context.WithTimeout(context.Background(), fetchTimeout)
			defer cancel()
			keys, err := k.fetch(ctx, url)
			k.mu.Lock()
			defer k.mu.Unlock()
			if err != nil {
				k.log.Warn("fetch keys", "url", url, "error", err)
			} else if !now.Before(k.sets[i].at) {
				k.sets[i], k.answered = fetchedSet{keys: keys, at: now}, true
			}
			close(k.progress)
			k.progress = make(chan struct{})
			if k.pending--; k.pending == 0 {
				k.progress = nil
			}
		}()
	}
}

func (k *keySet) fetch(ctx context.Context, url string) (map[string]*ecdsa.PublicKey, error) {
	r, err := http.NewRequestWithContext(ctx, http.MethodGet, url, nil)
	if err != nil {
		return nil, err
	}
	response, err := k.client.Do(r)
	if err != nil {
		return nil, err
	}
	defer response.Body.Close()
	if response.StatusCode != http.StatusOK {
		return nil, fault.New(fault.Unavailable, "status %d", response.StatusCode)
	}
	body, err := io.ReadAll(io.LimitReader(response.Body, maxKeySet+1))
	if err != nil {
		return nil, err
	}
	return ParseKeys(body)
}

// ParseKeys reads a JWKS (RFC 7517) and keeps the keys that may sign assertions: P-256, named, public, for
// ES256 signatures.
func ParseKeys(data []byte) (map[string]*ecdsa.PublicKey, error) {
	if len(data) > maxKeySet {
		return nil, fault.New(fault.Exhausted, "the key set has more than %d bytes", maxKeySet)
	}
	// One key that this program cannot read shall not hide the others.
	var raw struct {
		Keys []json.RawMessage `json:"keys"`
	}
	if err := json.Unmarshal(data, &raw); err != nil {
		return nil, fault.New(fault.Invalid, "parse key set: %w", err)
	}
	if raw.Keys == nil {
		return nil, fault.New(fault.Invalid, "parse key set: the member keys is missing")
	}
	keys := map[string]*ecdsa.PublicKey{}
	for _, member := range raw.Keys {
		var jwk jose.JSONWebKey
		if err := jwk.UnmarshalJSON(member); err != nil {
			continue
		}
		key, ok := jwk.Key.(*ecdsa.PublicKey)
		if !ok || key.Curve != elliptic.P256() || jwk.KeyID == "" || jwk.Use != "" && jwk.Use != "sig" ||
			jwk.Algorithm != "" && jwk.Algorithm != string(jose.ES256) {
			continue
		}
		if _, twice := keys[jwk.KeyID]; twice {
			return nil, fault.New(fault.Invalid, "parse key set: duplicate key %.80q", jwk.KeyID)
		}
		keys[jwk.KeyID] = key
	}
	return keys, nil
}
