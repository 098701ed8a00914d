// Package webhook notifies approvers in Slack or Microsoft Teams when a user requests a temporary group, and
// when the request is resolved.
//
// A message is committed together with its request, and whichever node is the leader delivers it at least
// once. The message for an open request is replaced by the message for its outcome, and either is deleted
// along with the request. An emergency message is never dropped without an audit record. Failures are stored
// too, so their warnings survive a leader change. No caller waits for a delivery. See docs/decisions/0065.
//
// A message contains names, the group, a duration and a link, but never a reason. A person's name cannot turn
// into a mention, a link or markup. The webhook's URL is a secret, and no part of it appears in logs, errors
// or warnings.
//
// Package node/control/grants stores and answers the requests.
//
// A message is a separate record, because delivery must not change the request's revision. Webhooks are not
// probed periodically, since people read the channel.
package webhook

import (
	"context"
	"log/slog"
	"maps"
	"net/http"
	"slices"
	"sync"
	"time"

	"github.com/iapmesh/iapmesh/internal/retrylog"
	"github.com/iapmesh/iapmesh/internal/wait"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// maxPause is the maximum delay between attempts, so that a warning clears within a minute after the webhook
// is fixed.
const maxPause = 30 * time.Second

// Config configures a Sender. All fields are required.
type Config struct {
	Writer  *txn.Writer
	Secrets secrets
	Client  *http.Client // must have a timeout and must not follow redirects
}

// Sender delivers webhook messages while its node is the leader. It is safe for concurrent use.
type Sender struct {
	cfg    Config
	logger *slog.Logger  // suppresses messages that repeat on every attempt
	idle   chan struct{} // signaled when a receiver finishes a delivery

	mu        sync.Mutex
	receivers map[uint32]*receiver // receivers with pending messages, by checksum; guarded by mu
	opened    map[sealed]target    // cache of decrypted targets; guarded by mu
}

// receiver paces the deliveries to one target. Each target gets one message at a time, and does not delay
// other targets.
type receiver struct {
	busy     bool
	pauses   wait.Backoff
	failedAt time.Time
	pause    time.Duration // backoff, measured from failedAt
	// refusals counts rejections by delivery ID, so that a message that is always rejected does not block the
	// others.
	refusals map[string]int
	// accepted holds the deliveries that succeeded but are still in the state. They must not be sent again.
	accepted map[string]bool
}

// delivery is a message together with the target that it is sent to.
type delivery struct {
	group   string
	target  target
	message *iapmeshv1.WebhookMessage // nil for a test message
}

func (d delivery) id() string {
	return d.group + "/" + d.message.GetRequestId() + "/" + d.message.GetOutcome().String()
}

// New returns a Sender with the given configuration.
func New(cfg Config) *Sender {
	return &Sender{cfg: cfg, logger: retrylog.Limit(cfg.Writer.Logger), idle: make(chan struct{}, 1),
		receivers: map[uint32]*receiver{}}
}

// Run delivers messages until ctx is done.
func (s *Sender) Run(ctx context.Context) error {
	var sending sync.WaitGroup
	defer sending.Wait()
	tick := time.NewTicker(time.Second)
	defer tick.Stop()

	results := retrylog.NewTasks(s.cfg.Writer.Logger)
	for {
		changed := s.cfg.Writer.Source.Changed()
		results.Result(ctx, "send messages to webhooks", s.Round(ctx, &sending))
		select {
		case <-ctx.Done():
			return nil
		case <-tick.C:
		case <-changed:
		case <-s.idle:
		}
	}
}

// Round runs one iteration of Run. It starts a delivery for each target that is due, and deletes obsolete
// records.
func (s *Sender) Round(ctx context.Context, sending *sync.WaitGroup) error {
	w := s.cfg.Writer
	if term, _ := w.Leading(); term == 0 || w.Moved() {
		return nil
	}
	// A stale view may contain messages that the previous leader has already delivered.
	if err := w.CatchUp(ctx); err != nil {
		return err
	}
	s.start(ctx, sending)
	if v := w.Source.Load(); v.Problem != nil || len(obsoleteRecords(v)) == 0 {
		return nil
	}
	return s.sweep(ctx)
}

// start launches a delivery for each target that is due. It loads the view under the lock, so that the view
// includes the commit of every finished delivery.
func (s *Sender) start(ctx context.Context, sending *sync.WaitGroup) {
	s.mu.Lock()
	defer s.mu.Unlock()

	v, now := s.cfg.Writer.Source.Load(), s.cfg.Writer.Now()
	queues := s.queues(v, now)
	maps.DeleteFunc(s.receivers, func(sum uint32, r *receiver) bool { return !r.busy && queues[sum] == nil })

	for _, f := range v.WebhookFailures() {
		if mustWait(f, now) {
			delete(queues, f.Checksum)
		}
	}

	for sum, queue := range queues {
		r := s.receivers[sum]
		if r == nil {
			r = &receiver{pauses: wait.Backoff{First: time.Second, Max: maxPause}, refusals: map[string]int{},
				accepted: map[string]bool{}}
			s.receivers[sum] = r
		}

		if passed := now.Sub(r.failedAt); r.busy || passed >= 0 && passed < r.pause {
			continue
		}
		d := slices.MinFunc(queue, func(a, b delivery) int { return r.refusals[a.id()] - r.refusals[b.id()] })
		r.busy = true
		sending.Go(func() { s.deliver(ctx, r, d) })
	}
}

// queues returns the pending deliveries by target checksum, with emergencies first and then oldest first. A
// webhook that has changed since it failed gets a test message, unless a real message is pending.
func (s *Sender) queues(v *state.View, now time.Time) map[uint32][]delivery {
	messages := waiting(v, now)
	if len(messages) == 0 && len(v.WebhookFailures()) == 0 {
		return nil
	}

	targets, queues := s.targetsLocked(v), map[uint32][]delivery{}
	for _, emergency := range []bool{true, false} {
		for _, m := range messages {
			if t := targets[m.Group]; t.url != "" && m.Emergency == emergency {
				queues[t.checksum] = append(queues[t.checksum], delivery{m.Group, t, m})
			}
		}
	}

	for group, f := range v.WebhookFailures() {
		if t := targets[group]; t.url != "" && t.checksum != f.Checksum && queues[t.checksum] == nil {
			queues[t.checksum] = []delivery{{group: group, target: t}}
		}
	}
	return queues
}

// deliver makes one delivery attempt and stores its result.
func (s *Sender) deliver(ctx context.Context, r *receiver, d delivery) {
	s.mu.Lock()
	accepted := r.accepted[d.id()]
	s.mu.Unlock()

	var res result
	if !accepted {
		res = s.post(ctx, d)
	}
	if ctx.Err() != nil { // the node is shutting down; the next leader will retry
		return
	}

	if !res.accepted() {
		s.logger.Warn("cannot send a message to the webhook of a temporary group", "group", d.group,
			"access_request", d.message.GetRequestId(), "error", res.reason)
	}
	err := s.store(ctx, d, res)
	if err != nil {
		s.logger.Warn("leader task failed, will retry", "task", "send messages to webhooks", "error", err)
	}

	defer wait.Signal(s.idle)
	s.mu.Lock()
	defer s.mu.Unlock()
	r.busy = false
	if res.accepted() && err == nil {
		delete(r.accepted, d.id())
		delete(r.refusals, d.id())
		r.resume()
		return
	}

	r.failedAt, r.pause = s.cfg.Writer.Now(), max(r.pauses.Next(), res.retryAfter)
	switch {
	case res.accepted():
		r.accepted[d.id()] = true
	case res.status/100 == 4 && res.status != http.StatusTooManyRequests:
		r.refusals[d.id()]++
	}
}

// resume resets the backoff of a receiver that is working again.
func (r *receiver) resume() {
	r.pause = 0
	r.pauses.Reset()
}

func (s *Sender) post(ctx context.Context, d delivery) result {
	w := s.cfg.Writer
	settings := w.Source.Load().Config.Settings
	if d.message == nil {
		return d.target.post(ctx, s.cfg.Client, testMessage(d.target.format, settings, d.group), w.Now)
	}
	return d.target.post(ctx, s.cfg.Client, message(d.target.format, settings, d.message, w.Now()), w.Now)
}

// sealed is the cache key for a target: a webhook and one version of its secret.
type sealed struct {
	resource.Webhook
	secret *keyring.Secret
}

// targets returns the target of each group that has a webhook, by group name. It decrypts only the secrets
// that have changed.
func (s *Sender) targets(v *state.View) map[string]target {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.targetsLocked(v)
}

func (s *Sender) targetsLocked(v *state.View) map[string]target {
	targets, opened := map[string]target{}, map[sealed]target{}
	for name, g := range v.Config.TemporaryGroups {
		if !hasWebhook(v, name) {
			continue
		}
		key := sealed{g.Webhook, v.Keyring.Secrets[keyring.GroupProxies+"/"+keyring.UserSecret(g.Webhook.Secret)]}
		t, known := s.opened[key]
		if !known {
			t = open(s.cfg.Secrets, v.Keyring, g.Webhook)
		}
		targets[name], opened[key] = t, t
	}
	s.opened = opened
	return targets
}
