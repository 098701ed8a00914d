package webhook

import (
	"context"
	"maps"
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/internal/action"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/text/names"
	"github.com/iapmesh/iapmesh/node/control/txn"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// testWithin bounds a test instead of its caller: one who leaves is no failure of the webhook.
const testWithin = time.Minute

// Admin implements WebhookService.
type Admin struct {
	iapmeshv1.UnimplementedWebhookServiceServer
	Sender *Sender // nil on a node that cannot lead: no call passes its interceptor
}

// TestWebhook implements WebhookService. It sends also before the time that Retry-After has named, because a
// person asks for it. Its result counts like that of any message: it begins or ends the warning.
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
	if err := s.store(ctx, d, res); err != nil { // no error of the call: the client would send another message
		s.logger.Warn("cannot store the result of a test message", "group", d.group, "error", err)
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if r := s.receivers[d.target.checksum]; r != nil && res.accepted() {
		r.resume()
	}
	return &iapmeshv1.TestWebhookResponse{Accepted: res.accepted(), Status: uint32(res.status),
		Reason: res.reason, Format: d.target.format}, nil
}
