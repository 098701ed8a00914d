package client

import (
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/go-jose/go-jose/v4"
)

const (
	fetchTimeout = 10 * time.Second // a region that is only slow must not refuse its users
	// A key that was fetched before is good enough after waiting so long for a new one.
	oldKeyAfter = time.Second
	keysMaxAge  = time.Minute // or less, if the mesh's Cache-Control says so
	keysMinAge  = time.Second // between fetches for unknown kids, which anybody can send
	keysLimit   = time.Hour   // a set that could not be renewed is forgotten
	maxKeySet   = 256 << 10
)

// keySet caches keys by kid. It fetches all URLs again when the key is old or unknown. The first answer that
// has the key is enough, so that a URL which hangs delays nobody whose key another one knows. Old keys count
// until any URL answers: a mesh that is out of reach does not sign everybody out of its applications.
//
// internal/token/jwks is for other issuers. It keeps its keys if a set is empty, which here means: all are
// revoked.
type keySet struct {
	urls   []string
	client *http.Client
	log    *slog.Logger

	mu       sync.Mutex    // guards all below
	sets     []fetchedSet  // by index of urls
	maxAge   time.Duration // of a set that needs no new fetch
	newest   time.Time     // when the last fetch began that was answered
	fetched  time.Time     // when the last fetch began
	failure  error         // of the last URL that failed since then
	pending  int           // fetches under way
	progress chan struct{} // closed when the next URL has answered or failed; nil: no fetch is under way
}

type fetchedSet struct {
	keys map[string]*ecdsa.PublicKey
	at   time.Time
}

func newKeySet(c VerifierConfig) *keySet {
	var client http.Client
	if c.HTTPClient != nil {
		client = *c.HTTPClient
	}
	// A redirect could lead to plain HTTP, or to a host that nobody has configured.
	client.CheckRedirect = func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse }
	return &keySet{urls: slices.Clone(c.JWKSURLs), client: &client, log: c.Logger, maxAge: keysMaxAge,
		sets: make([]fetchedSet, len(c.JWKSURLs))}
}

// find returns the key of that id. The error is ErrKeysUnavailable if no set could be fetched.
func (k *keySet) find(ctx context.Context, kid string) (*ecdsa.PublicKey, error) {
	key, progress, err := k.lookup(kid, true)
	if progress == nil {
		return key, err
	}
	enough := time.NewTimer(oldKeyAfter)
	defer enough.Stop()
	giveUp := time.NewTimer(fetchTimeout) // other requests may begin one fetch after another
	defer giveUp.Stop()
	for late := false; progress != nil && (key == nil || !late); key, progress, err = k.lookup(kid, false) {
		select {
		case <-progress:
		case <-enough.C:
			late = true
		case <-giveUp.C:
			return nil, err
		case <-ctx.Done():
			return nil, fmt.Errorf("%w: %w", ErrKeysUnavailable, ctx.Err())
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
	now := time.Now()
	for _, set := range k.sets {
		if found, age := set.keys[kid], now.Sub(set.at).Abs(); found != nil && age < k.maxAge {
			return found, nil, nil
		} else if found != nil && age < keysLimit && !set.at.Before(k.newest) {
			key = found // a newer set without the key would mean that it is revoked
		}
	}
	age := now.Sub(k.fetched).Abs()
	if mayFetch && (age >= k.maxAge || key == nil && age >= keysMinAge) {
		k.refresh(now)
	}
	switch {
	case key != nil:
	case !k.newest.Before(k.fetched):
		err = fmt.Errorf("key %.80q is not in any of the mesh's key sets", kid)
	case k.failure != nil:
		err = fmt.Errorf("%w: %w", ErrKeysUnavailable, k.failure)
	default:
		err = ErrKeysUnavailable
	}
	return key, k.progress, err
}

// refresh fetches every URL; k.mu is held. Each fetch ends by itself, whoever waits for it: it serves all
// requests.
func (k *keySet) refresh(now time.Time) {
	k.fetched, k.failure = now, nil
	if k.pending += len(k.urls); k.progress == nil {
		k.progress = make(chan struct{})
	}
	for i, url := range k.urls {
		go func() {
			ctx, cancel := context.WithTimeout(context.Background(), fetchTimeout)
			defer cancel()
			keys, maxAge, err := k.fetch(ctx, url)
			if err != nil {
				k.log.Warn("cannot fetch the keys of the mesh", "url", url, "error", err)
			}
			k.mu.Lock()
			defer k.mu.Unlock()
			if err != nil {
				k.failure = err
			} else if !now.Before(k.sets[i].at) {
				k.sets[i], k.maxAge = fetchedSet{keys: keys, at: now}, maxAge
				if now.After(k.newest) {
					k.newest = now
				}
			}
			close(k.progress)
			k.progress = make(chan struct{})
			if k.pending--; k.pending == 0 {
				k.progress = nil
			}
		}()
	}
}

// fetch returns the keys at a URL, and how long they need no new fetch.
func (k *keySet) fetch(ctx context.Context, url string) (map[string]*ecdsa.PublicKey, time.Duration, error) {
	r, err := http.NewRequestWithContext(ctx, http.MethodGet, url, nil)
	if err != nil {
		return nil, 0, err
	}
	r.Header.Set("Cache-Control", "no-cache") // a cache on the way would hide a new or a revoked key
	response, err := k.client.Do(r)
	if err != nil {
		return nil, 0, err
	}
	defer response.Body.Close()
	if response.StatusCode != http.StatusOK {
		return nil, 0, fmt.Errorf("%s responded with %d", url, response.StatusCode)
	}
	body, err := io.ReadAll(io.LimitReader(response.Body, maxKeySet+1))
	if err != nil {
		return nil, 0, err
	}
	keys, err := parseKeys(body)
	return keys, maxAgeOf(response.Header), err
}

func maxAgeOf(h http.Header) time.Duration {
	for directive := range strings.SplitSeq(h.Get("Cache-Control"), ",") {
		value, ok := strings.CutPrefix(strings.TrimSpace(directive), "max-age=")
		if seconds, err := strconv.ParseUint(value, 10, 16); ok && err == nil {
			return min(max(time.Duration(seconds)*time.Second, keysMinAge), keysMaxAge)
		}
	}
	return keysMaxAge
}

// parseKeys reads a JWKS (RFC 7517) and keeps the keys that may sign assertions: P-256, named, public, for
// ES256 signatures.
func parseKeys(data []byte) (map[string]*ecdsa.PublicKey, error) {
	if len(data) > maxKeySet {
		return nil, fmt.Errorf("the key set has more than %d bytes", maxKeySet)
	}
	// One key that this program cannot read shall not hide the others.
	var raw struct {
		Keys []json.RawMessage `json:"keys"`
	}
	if err := json.Unmarshal(data, &raw); err != nil {
		return nil, fmt.Errorf("parse key set: %w", err)
	}
	if raw.Keys == nil {
		return nil, errors.New("parse key set: the keys field is missing")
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
			return nil, fmt.Errorf("parse key set: duplicate key %.80q", jwk.KeyID)
		}
		keys[jwk.KeyID] = key
	}
	return keys, nil
}
