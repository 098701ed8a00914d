package service

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"strings"
	"sync"
	"time"

	"github.com/go-jose/go-jose/v4"
	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/fetch"
	"github.com/iapmesh/iapmesh/internal/token/jwks"
	"github.com/iapmesh/iapmesh/internal/wait"
	"github.com/iapmesh/iapmesh/node/resource"
)

// source provides the public keys of a platform.
type source struct {
	*jwks.Cache
	name string // used in messages
}

// sourceOf returns the source of the keys for a token rule. The caller must hold v.mu.
func (v *Verifier) sourceOf(t *resource.PlatformToken) *source {
	about := *t
	about.Claims, about.SPIFFE = nil, t.TrustDomain().IDString()
	id, _ := json.Marshal(about) // cannot fail: it contains only strings
	if s := v.sources[string(id)]; s != nil {
		return s
	}

	s := &source{name: t.Issuer}
	if t.SPIFFE != "" {
		s.name = about.SPIFFE
	}
	if t.Keys != "" {
		keys, _ := resource.ParsePlatformKeys(t.TrustDomain(), []byte(t.Keys)) // already validated
		s.Cache = jwks.Fixed((*jwks.Keys)(keys))
	} else {
		cfg := jwks.Config{URL: t.KeysURL, Bundle: t.SPIFFE != "", Now: v.cfg.Now}
		cfg.Client, _ = fetch.NewClient(t.CA, 0) // the CA is already validated
		if cfg.URL == "" {                       // OpenID Connect Discovery 1.0 §4
			cfg.URL = strings.TrimSuffix(t.Issuer, "/") + "/.well-known/openid-configuration"
			cfg.Issuers = []string{t.Issuer}
		}
		s.Cache = jwks.New(cfg)
	}

	v.sources[string(id)] = s
	return s
}

// verify returns the platform's keys if one of them verifies the token. It returns Unavailable if this node
// may be missing the key, and Unauthenticated for any other failure.
func (s *source) verify(
	ctx context.Context, signed *jose.JSONWebSignature, mayFetch bool,
) (*jwks.Keys, error) {
	refetch := jwks.Never
	if mayFetch {
		refetch = jwks.Limited
	}
	_, keys, err := s.Verify(ctx, signed, refetch)
	switch {
	case errors.Is(err, jwks.ErrSignature):
		return nil, refuse("the token is not signed with a key of %s", s.name)
	case err != nil:
		return nil, fault.New(fault.Unavailable, "the keys of %s: %w", s.name, err)
	}
	return keys, nil
}

// Check fetches the keys of a service's platforms, and returns warnings for an administrator about anything
// that will keep its tokens from working. It gives up when ctx is canceled.
func Check(ctx context.Context, s *resource.Service) []string {
	var warnings []string
	v := New(Config{})
	for i := range s.Tokens {
		for _, w := range checkClaims(&s.Tokens[i]) {
			warnings = append(warnings, fmt.Sprintf("tokens[%d].%s", i, w))
		}
		source := v.sourceOf(&s.Tokens[i]) // no lock needed: v is not shared
		if err := source.Fetch(ctx); err != nil {
			warnings = append(warnings, fmt.Sprintf("tokens[%d]: the leader cannot fetch the public keys: %s", i, err))
		}
	}
	return warnings
}

// Run prefetches the keys of all platforms in the configuration, and keeps them fresh until ctx is canceled.
func (v *Verifier) Run(ctx context.Context) error {
	var fetches sync.WaitGroup
	defer fetches.Wait()

	var last *rules
	for range wait.ChangesAndTicks(ctx, v.cfg.Views.Changed, time.Second) {
		if view := v.cfg.Views.Load(); view != nil {
			r := v.rulesOf(view.Config)
			if r != last {
				v.forgetAllBut(r)
				last = r
			}
			for s := range r.sources {
				if !s.Due() {
					continue
				}
				fetches.Go(func() {
					if err := s.Fetch(ctx); err != nil && ctx.Err() == nil {
						v.cfg.Logger.Warn("cannot fetch a token issuer's signing keys; its service tokens may be refused",
							"source", s.name, "error", err)
					}
				})
			}
		}
	}
	return nil
}

// forgetAllBut drops the sources that no rule in r uses.
func (v *Verifier) forgetAllBut(r *rules) {
	v.mu.Lock()
	defer v.mu.Unlock()
	maps.DeleteFunc(v.sources, func(_ string, s *source) bool { _, used := r.sources[s]; return !used })
}

func (v *Verifier) measure(r prometheus.Registerer) {
	promauto.With(r).NewGaugeFunc(prometheus.GaugeOpts{
		Name: "iapmesh_service_platforms_unavailable",
		Help: "Platforms of services whose keys this node could not fetch when it last tried.",
	}, func() float64 {
		v.mu.Lock()
		defer v.mu.Unlock()
		n := 0
		for _, s := range v.sources {
			if s.Err() != nil {
				n++
			}
		}
		return float64(n)
	})
}
