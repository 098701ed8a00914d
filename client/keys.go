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
	fetchTimeout = 10 * time.Second // fetchTimeout is generous, so that users in a slow region are not refused.
	// oldKeyAfter is how long a request waits for a refresh before it falls back to a stale cached key.
	oldKeyAfter = time.Second
	keysMaxAge  = time.Minute // cache lifetime; the mesh's Cache-Control header can shorten it
	keysMinAge  = time.Second // minimum interval between fetches, since anyone can send an unknown kid
	keysLimit   = time.Hour   // how long a key set stays usable if it cannot be refreshed
	maxKeySet   = 256 << 10
)

// keySet caches the mesh's public keys by key ID (kid). It refetches all URLs when a key is stale or unknown.
// The first response that contains the key is used, so a hanging URL does not delay a request whose key
// another URL serves. Stale keys remain valid until any URL responds, so that an unreachable mesh does not
// sign all users out of their applications.
//
// Package internal/token/jwks, which handles other issuers, is not suitable here. It keeps its cached keys
// when it fetches an empty set, but an empty set from the mesh means that all keys are revoked.
type keySet struct {
	urls   []string
	client *http.Client
	log    *slog.Logger

	mu       sync.Mutex    // guards the fields below
	sets     []fetchedSet  // indexed like urls
	maxAge   time.Duration // how long a fetched set stays fresh
	newest   time.Time     // start time of the most recent successful fetch
	fetched  time.Time     // start time of the most recent fetch
	failure  error         // most recent error from any URL since that fetch started
	pending  int           // number of fetches in progress
	progress chan struct{} // closed when the next fetch completes; nil if none is in progress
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
	// Do not follow redirects, which could lead to plain HTTP or to a host that was not configured.
	client.CheckRedirect = func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse }
	return &keySet{urls: slices.Clone(c.JWKSURLs), client: &client, log: c.Logger, maxAge: keysMaxAge,
		sets: make([]fetchedSet, len(c.JWKSURLs))}
}

// find returns the key with the given ID. It returns ErrKeysUnavailable if no key set could be fetched.
func (k *keySet) find(ctx context.Context, kid string) (*ecdsa.PublicKey, error) {
	key, progress, err := k.lookup(kid, true)
	if progress == nil {
		return key, err
	}

	oldKeyTimer := time.NewTimer(oldKeyAfter)
	defer oldKeyTimer.Stop()
	giveUp := time.NewTimer(fetchTimeout) // limits the wait if other requests keep starting new fetches
	defer giveUp.Stop()

	for late := false; progress != nil && (key == nil || !late); key, progress, err = k.lookup(kid, false) {
		select {
		case <-progress:
		case <-oldKeyTimer.C:
			late = true
		case <-giveUp.C:
			return nil, err
		case <-ctx.Done():
			return nil, fmt.Errorf("%w: %w", ErrKeysUnavailable, ctx.Err())
		}
	}
	return key, err
}

// lookup returns the cached key, if any. If a fetch in progress could change the result, it also returns a
// channel to wait on. If mayFetch is set and the key is stale or unknown, lookup starts a fetch when one is
// due.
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
			key = found // the key is stale, but no newer key set shows that it was revoked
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

// refresh starts a background fetch of every URL. The fetches are shared by all requests, so they have their
// own timeout and ignore the callers' contexts. The caller must hold k.mu.
func (k *keySet) refresh(now time.Time) {
	k.fetched, k.failure = now, nil
	k.pending += len(k.urls)
	if k.progress == nil {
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

// fetch downloads the key set at url, and returns its keys and how long they may be cached.
func (k *keySet) fetch(ctx context.Context, url string) (map[string]*ecdsa.PublicKey, time.Duration, error) {
	r, err := http.NewRequestWithContext(ctx, http.MethodGet, url, nil)
	if err != nil {
		return nil, 0, err
	}
	r.Header.Set("Cache-Control", "no-cache") // an HTTP cache could hide a new or revoked key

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

// parseKeys parses a JWKS (RFC 7517) and returns the keys that can verify assertions: public P-256 keys that
// have a key ID and allow ES256 signatures.
func parseKeys(data []byte) (map[string]*ecdsa.PublicKey, error) {
	if len(data) > maxKeySet {
		return nil, fmt.Errorf("the key set has more than %d bytes", maxKeySet)
	}
	// Decode each key separately, so that one unsupported key does not invalidate the others.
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

		if _, duplicate := keys[jwk.KeyID]; duplicate {
			return nil, fmt.Errorf("parse key set: duplicate key %.80q", jwk.KeyID)
		}
		keys[jwk.KeyID] = key
	}
	return keys, nil
}
