package webhook

import (
	"context"
	"maps"
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/audit/action"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/text/names"
	"github.com/iapmesh/iapmesh/node/control/txn"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// testWithin is the timeout for a webhook test. The test ignores the caller's context, because a client that
// disconnects must not count as a webhook failure.
const testWithin = time.Minute

// Admin implements WebhookService.
type Admin struct {
	iapmeshv1.UnimplementedWebhookServiceServer
	Sender *Sender // nil on a non-control node, whose interceptor rejects all calls
}

// TestWebhook implements WebhookService. It ignores any Retry-After delay, because a person requested the
// test. As with any other message, the result raises or clears the webhook's warning.
func (a Admin) TestWebhook(
	ctx context.Context, req *iapmeshv1.TestWebhookRequest,
) (*iapmeshv1.TestWebhookResponse, error) {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), testWithin)
	defer cancel()

	s, d := a.Sender, delivery{group: req.Group}
	_, err := s.cfg.Writer.Act(ctx, "test the webhook", func(t *txn.Tx) error {
		groups := t.View.Config.TemporaryGroups
		switch {
		case groups[d.group] == nil:
			return fault.New(fault.NotFound, "there is no TemporaryGroup %.80q%s", d.group,
				names.Suggest(d.group, slices.Sorted(maps.Keys(groups))))
		case !hasWebhook(t.View, d.group):
			return fault.New(fault.NotFound, "TemporaryGroup/%s has no webhook", d.group)
		}
		d.target = s.targets(t.View)[d.group]
		t.Record(action.TestWebhook, txn.Caller(ctx),
			map[string]string{"group": identity.TemporaryPrefix + d.group})
		return nil
	})
	if err != nil {
		return nil, err
	}

	res := s.post(ctx, d)
	// Only log this error, because returning it would make the client send another message.
	if err := s.store(ctx, d, res); err != nil {
		s.logger.Warn("cannot store the delivery result of a webhook test message", "group", d.group, "error", err)
	}

	s.mu.Lock()
	defer s.mu.Unlock()
	if r := s.receivers[d.target.checksum]; r != nil && res.accepted() {
		r.resume()
	}
	return &iapmeshv1.TestWebhookResponse{Accepted: res.accepted(), Status: uint32(res.status),
		Reason: res.reason, Format: d.target.format}, nil
}
