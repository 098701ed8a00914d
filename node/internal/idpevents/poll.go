package idpevents

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"net/http"
	"runtime/debug"
	"strings"
	"sync"
	"time"

	"golang.org/x/oauth2"
	"golang.org/x/oauth2/clientcredentials"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/fetch"
	"github.com/iapmesh/iapmesh/internal/wait"
	"github.com/iapmesh/iapmesh/node/internal/idpclient"
	"github.com/iapmesh/iapmesh/node/resource"
)

const (
	pollFor   = time.Minute      // how long a transmitter may wait for the next event before it answers
	pollRetry = 10 * time.Second // the pause after a failed poll, or if an event has to be sent again
	pollPause = time.Second      // the pause after an answer without events
	maxEvents = 100              // in one answer
)

// pollRequest asks for events, and acknowledges those of the last answer (RFC 8936 §2.2).
type pollRequest struct {
	MaxEvents int                  `json:"maxEvents"`
	AtOnce    bool                 `json:"returnImmediately,omitempty"`
	Ack       []string             `json:"ack,omitempty"`
	Errors    map[string]pollError `json:"setErrs,omitempty"`
}

type pollError struct {
	Err         string `json:"err"`
	Description string `json:"description"`
}

// Run polls the transmitters that have an endpoint_url for events while this node leads, until ctx ends.
func (rs *Reports) Run(ctx context.Context) error {
	polled := map[string]context.CancelFunc{} // by provider and the digest of its configuration
	var calls sync.WaitGroup
	defer calls.Wait()
	for range wait.NowAndTicks(ctx, time.Second) {
		wanted := map[string]bool{}
		if view := rs.Views.Load(); view != nil && rs.Leading() {
			for name, p := range view.Config.Providers {
				key := name + " " + idpclient.SpecDigest(p)
				if p.SharedSignals.EndpointURL == "" {
					continue
				}
				if wanted[key] = true; polled[key] == nil {
					polling, cancel := context.WithCancel(ctx)
					polled[key] = cancel
					calls.Go(func() { rs.keepPolling(polling, name) })
				}
			}
		}
		for key, cancel := range polled {
			if !wanted[key] {
				cancel()
				delete(polled, key)
			}
		}
	}
	for _, cancel := range polled {
		cancel()
	}
	return nil
}

// keepPolling polls one transmitter until ctx ends.
func (rs *Reports) keepPolling(ctx context.Context, provider string) {
	next := pollRequest{MaxEvents: maxEvents}
	for ctx.Err() == nil {
		pause := pollRetry
		var sets map[string]string
		err := rs.survive(ctx, provider, func() (err error) {
			sets, err = rs.poll(ctx, provider, next)
			return err
		})
		if err == nil {
			next, pause = rs.takeSets(ctx, provider, sets)
		} else if ctx.Err() == nil {
			rs.outcome(ctx, provider, kindSignal, err)
		}
		_ = wait.Sleep(ctx, pause)
	}
}

// survive calls f, and recovers from a panic: the provider would repeat what caused it, and so stop one
// leader after the other.
func (rs *Reports) survive(ctx context.Context, provider string, f func() error) (err error) {
	defer func() {
		if why := recover(); why != nil {
			rs.Logger.ErrorContext(ctx, "an answer of an identity provider caused a panic", "provider", provider,
				"panic", why, "stack", string(debug.Stack()))
			err = fault.New(fault.Internal, "its response caused a panic")
		}
	}()
	return f()
}

// poll asks a transmitter once, and returns its events by their ids.
func (rs *Reports) poll(ctx context.Context, provider string, ask pollRequest) (map[string]string, error) {
	p, err := rs.transmitter(ctx, provider)
	if err != nil {
		return nil, err
	}
	secret, err := rs.Client.OpenSecret(rs.Views.Load(), PollSecret(p.signals.SharedSignals))
	if err != nil {
		return nil, err
	}
	return p.signals.poll(ctx, secret, ask)
}

func (s *signals) poll(ctx context.Context, secret string, ask pollRequest) (map[string]string, error) {
	token, err := s.pollToken(ctx, secret)
	if err != nil {
		return nil, err
	}
	body, err := json.Marshal(ask)
	if err != nil {
		return nil, fault.New(fault.Internal, "poll: %w", err)
	}
	at := s.EndpointURL
	r, err := http.NewRequestWithContext(ctx, http.MethodPost, at, bytes.NewReader(body))
	if err != nil {
		return nil, fault.New(fault.Internal, "poll: %w", err)
	}
	r.Header.Set("Content-Type", "application/json")
	r.Header.Set("Authorization", "Bearer "+token)
	answer, err := s.client.Do(r) // reads at most a megabyte
	if err != nil {
		return nil, fault.New(fault.Unavailable, "poll %.200s: %w", at, fetch.WithoutAddress(err))
	}
	defer answer.Body.Close()
	if answer.StatusCode == http.StatusUnauthorized || answer.StatusCode == http.StatusForbidden {
		s.access.Store(nil) // it may have been revoked: the next poll gets another
	}
	if answer.StatusCode != http.StatusOK {
		return nil, fault.New(fault.Unavailable, "poll %.200s: the provider returned %d", at, answer.StatusCode)
	}
	var found struct {
		Sets map[string]json.RawMessage `json:"sets"`
	}
	if err := json.NewDecoder(answer.Body).Decode(&found); err != nil {
		return nil, fault.New(fault.Unavailable, "poll %.200s: not the expected JSON: %w", at, err)
	}
	sets := map[string]string{}
	for id, raw := range found.Sets {
		var set string
		_ = json.Unmarshal(raw, &set) // then it is empty, and refused without the others
		sets[id] = set
	}
	return sets, nil
}

// PollSecret names the secret that polling needs.
func PollSecret(s resource.SharedSignals) resource.SecretRef {
	if s.TokenURL != "" {
		return s.ClientSecret
	}
	return s.Token
}

// pollToken returns the bearer token for a poll: the PollSecret itself, or a short-lived one of the client
// credentials grant (RFC 6749 §4.4).
func (s *signals) pollToken(ctx context.Context, secret string) (string, error) {
	if s.TokenURL == "" {
		return secret, nil
	}
	if token := s.access.Load(); token.Valid() {
		return token.AccessToken, nil
	}
	client := clientcredentials.Config{ClientID: s.ClientID, ClientSecret: secret, TokenURL: s.TokenURL,
		Scopes: strings.Fields(s.Scope)}
	token, err := client.Token(context.WithValue(ctx, oauth2.HTTPClient, s.client))
	var refused *oauth2.RetrieveError
	switch {
	case errors.As(err, &refused): // its text has the whole answer, which may name the secret
		return "", fault.New(fault.Unavailable, "shared_signals.token_url returned %d %s: check client_id, "+
			"client_secret and scope", refused.Response.StatusCode, idpclient.Plain(refused.ErrorCode, 64))
	case err != nil:
		return "", fault.New(fault.Unavailable, "shared_signals.token_url: %w", fetch.WithoutAddress(err))
	}
	s.access.Store(token)
	return token.AccessToken, nil
}

// takeSets handles events, and returns the next request and the pause before it. An event that cannot be
// handled yet is not acknowledged, so the transmitter sends it again.
func (rs *Reports) takeSets(
	ctx context.Context, provider string, sets map[string]string,
) (next pollRequest, pause time.Duration) {
	next = pollRequest{MaxEvents: maxEvents, Errors: map[string]pollError{}}
	if len(sets) == 0 {
		return next, pollPause // some transmitters answer at once if there is no event
	}
	for id, raw := range sets {
		err := rs.survive(ctx, provider, func() error {
			p, err := rs.transmitter(ctx, provider)
			if err != nil {
				return err
			}
			return rs.signal(ctx, p, raw)
		})
		switch status := rs.outcome(ctx, provider, kindSignal, err); {
		case err == nil:
			next.Ack = append(next.Ack, id)
		case status == http.StatusBadRequest:
			next.Errors[id] = pollError{errorCode(err), err.Error()}
		default:
			pause = pollRetry
		}
	}
	return next, pause
}
