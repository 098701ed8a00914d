// Package webhook tells approvers in Slack or Microsoft Teams that a user has asked for a temporary group.
//
// Invariants. A message has the requester, the group and a link, never the reason. The requester's name
// cannot become a mention, a link or markup. The webhook's URL is a secret: no part of it is in a log, an
// error or a warning. Nobody waits for a message, and a request does not depend on it.
//
// It leaves storing and answering requests to node/internal/grants. Messages that were not sent yet are lost
// when the node stops.
package webhook

import (
	"bytes"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"net/netip"
	"strings"
	"sync"
	"time"

	"github.com/iapmesh/iapmesh/internal/usertext"
	"github.com/iapmesh/iapmesh/internal/wait"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const (
	attempts  = 9 // with the pauses below, about four minutes
	maxQueued = 1000
	warnFor   = 24 * time.Hour // as long as a request stays open
)

// secrets opens what the audience of the proxies holds; seal.Member is one.
type secrets interface {
	Open(s *keyring.Snapshot, group, name string) ([]byte, error)
}

// Config configures a Sender. All fields are required.
type Config struct {
	View    func() *state.View // the newest one
	Secrets secrets
	Client  *http.Client // it must have a timeout, and not follow redirects
	Logger  *slog.Logger
	Now     func() time.Time
}

// Sender sends messages. It is safe for concurrent use.
type Sender struct {
	cfg   Config
	queue chan *iapmeshv1.AccessRequest

	mu      sync.Mutex
	failing map[string]*iapmeshv1.Warning // by group; guarded by mu
}

// New makes a Sender.
func New(cfg Config) *Sender {
	return &Sender{cfg: cfg, queue: make(chan *iapmeshv1.AccessRequest, maxQueued),
		failing: map[string]*iapmeshv1.Warning{}}
}

// Notify queues the message about a new request, if its group has a webhook. It does not block.
func (s *Sender) Notify(_ *state.View, group *resource.TemporaryGroup, r *iapmeshv1.AccessRequest) {
	if group.Webhook.Secret == "" {
		return
	}
	select {
	case s.queue <- r:
	default:
		s.report(r, errors.New("too many messages wait"))
	}
}

// Run sends messages until ctx ends. Each has a goroutine, so that a webhook that is down delays no other.
// The limits on requests bound their number.
func (s *Sender) Run(ctx context.Context) error {
	var sending sync.WaitGroup
	defer sending.Wait()
	for {
		select {
		case <-ctx.Done():
			return nil
		case r := <-s.queue:
			sending.Go(func() { s.deliver(ctx, r) })
		}
	}
}

func (s *Sender) deliver(ctx context.Context, r *iapmeshv1.AccessRequest) {
	pauses := wait.Backoff{First: time.Second, Max: 2 * time.Minute}
	for attempt := 1; ; attempt++ {
		err := s.send(ctx, r)
		if ctx.Err() != nil {
			return
		}
		s.report(r, err)
		if err == nil || attempt == attempts || wait.Sleep(ctx, pauses.Next()) != nil {
			return
		}
	}
}

// send reads the newest configuration and secret, so a repair also helps the messages that are repeated.
func (s *Sender) send(ctx context.Context, r *iapmeshv1.AccessRequest) error {
	view := s.cfg.View()
	group := view.Config.TemporaryGroups[r.Group]
	if group == nil || group.Webhook.Secret == "" || view.Config.Settings == nil {
		return nil
	}
	secret, err := s.cfg.Secrets.Open(view.Keyring, keyring.GroupProxies,
		keyring.UserSecret(group.Webhook.Secret))
	if err != nil {
		return fmt.Errorf("read the secret %s: %w", group.Webhook.Secret, err)
	}
	secret, _ = usertext.Secret(secret)
	req, err := http.NewRequestWithContext(ctx, http.MethodPost, strings.TrimSpace(string(secret)),
		bytes.NewReader(message(group.Webhook.Format, view.Config.Settings, r)))
	if err != nil || !isPrivate(req) {
		return fmt.Errorf("the secret %s is not an https URL", group.Webhook.Secret)
	}
	req.Header.Set("Content-Type", "application/json")
	resp, err := s.cfg.Client.Do(req)
	if resp != nil { // also for a redirect
		_ = resp.Body.Close() // it may repeat the URL
	}
	switch {
	case resp != nil && resp.StatusCode/100 == 2:
		return nil
	case resp != nil:
		return fmt.Errorf("it answers with the status %d", resp.StatusCode)
	case errors.As(err, new(*net.DNSError)): // no text of err: it has the host, which may be the secret part
		return errors.New("its host name is not found")
	case errors.As(err, new(*tls.CertificateVerificationError)):
		return errors.New("its certificate is not trusted")
	}
	return errors.New("it cannot be reached, or does not answer in time")
}

// isPrivate reports whether no other machine can read the request on its way.
func isPrivate(r *http.Request) bool {
	ip, _ := netip.ParseAddr(r.URL.Hostname())
	return r.URL.Scheme == "https" || r.URL.Scheme == "http" && ip.IsLoopback()
}

// report keeps the result of the last attempt for a group.
func (s *Sender) report(r *iapmeshv1.AccessRequest, err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if err == nil {
		delete(s.failing, r.Group)
		return
	}
	s.cfg.Logger.Warn("cannot send a message to the webhook of a temporary group", "group", r.Group,
		"access_request", r.Id, "error", err)
	s.failing[r.Group] = &iapmeshv1.Warning{Kind: iapmeshv1.WarningKind_WARNING_KIND_WEBHOOK, Subject: r.Group,
		Text:  fmt.Sprintf("the webhook of temporary group %s was not told of request %s: %v", r.Group, r.Id, err),
		Since: state.Stamp(s.cfg.Now())}
}

// Warnings names the groups whose last message has failed, within the last day.
func (s *Sender) Warnings() (all []*iapmeshv1.Warning) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for name, w := range s.failing {
		if s.cfg.Now().Sub(state.Time(w.Since)) > warnFor || s.cfg.View().Config.TemporaryGroups[name] == nil {
			delete(s.failing, name)
		} else {
			all = append(all, w)
		}
	}
	return all
}
