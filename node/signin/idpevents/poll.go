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
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/signin/idpclient"
)

const (
	pollFor   = time.Minute      // how long a transmitter may hold a long poll open
	pollRetry = 10 * time.Second // delay after a failed poll or an event that must be resent
	pollPause = time.Second      // delay after a response without events
	maxEvents = 100              // per response
)

// pollRequest requests new events and acknowledges the events in the previous response (RFC 8936 §2.2).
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

// Run polls the transmitters that have an endpoint_url while this node is the leader. It returns when ctx is
// canceled.
func (rs *Reports) Run(ctx context.Context) error {
	polled := map[string]context.CancelFunc{} // keyed by provider name and configuration digest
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
				wanted[key] = true
				if polled[key] == nil {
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

// keepPolling polls one transmitter until ctx is canceled.
func (rs *Reports) keepPolling(ctx context.Context, provider string) {
	next := pollRequest{MaxEvents: maxEvents}
	for ctx.Err() == nil {
		pause := pollRetry
		var sets map[string]string
		err := rs.recoverPanic(ctx, provider, func() (err error) {
			sets, err = rs.poll(ctx, provider, next)
			return err
		})
		if err == nil {
			next, pause = rs.handleSets(ctx, provider, sets)
		} else if ctx.Err() == nil {
			rs.outcome(ctx, provider, kindSignal, err)
		}
		_ = wait.Sleep(ctx, pause)
	}
}

// recoverPanic calls f and converts a panic to an error. Otherwise the provider would resend the input that
// caused the panic and crash each leader in turn.
func (rs *Reports) recoverPanic(ctx context.Context, provider string, f func() error) (err error) {
	defer func() {
		if why := recover(); why != nil {
			rs.Logger.ErrorContext(ctx, "panic while handling a response from an identity provider",
				"provider", provider,
				"panic", why, "stack", string(debug.Stack()))
			err = fault.New(fault.Internal, "its response caused a panic")
		}
	}()
	return f()
}

// poll polls a transmitter once and returns the events, keyed by ID.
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
		s.access.Store(nil) // the token may be revoked, so the next poll fetches a new one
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
		_ = json.Unmarshal(raw, &set) // on error, set stays empty and only this event is rejected
		sets[id] = set
	}
	return sets, nil
}

// PollSecret returns the reference to the secret that polling requires.
func PollSecret(s resource.SharedSignals) resource.SecretRef {
	if s.TokenURL != "" {
		return s.ClientSecret
	}
	return s.Token
}

// pollToken returns the bearer token for a poll. This is either the PollSecret itself or a short-lived token
// from the client credentials grant (RFC 6749 §4.4).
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
	case errors.As(err, &refused): // the error includes the response body, which may contain the secret
		return "", fault.New(fault.Unavailable, "shared_signals.token_url returned %d %s: check client_id, "+
			"client_secret and scope", refused.Response.StatusCode, idpclient.Plain(refused.ErrorCode, 64))
	case err != nil:
		return "", fault.New(fault.Unavailable, "shared_signals.token_url: %w", fetch.WithoutAddress(err))
	}
	s.access.Store(token)
	return token.AccessToken, nil
}

// handleSets handles polled events, and returns the next request and the delay before sending it. An event
// that cannot be handled yet is not acknowledged, so the transmitter resends it.
func (rs *Reports) handleSets(
	ctx context.Context, provider string, sets map[string]string,
) (next pollRequest, pause time.Duration) {
	next = pollRequest{MaxEvents: maxEvents, Errors: map[string]pollError{}}
	if len(sets) == 0 {
		return next, pollPause // some transmitters respond immediately when there are no events
	}

	for id, raw := range sets {
		err := rs.recoverPanic(ctx, provider, func() error {
			p, err := rs.transmitter(ctx, provider)
			if err != nil {
				return err
			}
			return rs.signal(ctx, p, raw, rs.Now())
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
