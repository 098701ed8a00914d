package webhook

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/action"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// MaxLateEmergencies limits the emergency messages that are still pending after their request was deleted.
// All other messages are bounded by the limits on requests.
const MaxLateEmergencies = 1000

// Announce adds the message about a new request to the commit that stores it, if its group has a webhook.
func Announce(t *txn.Tx, r *iapmeshv1.AccessRequest) {
	if !hasWebhook(t.View, r.Group) {
		return
	}
	t.Put(state.PutWebhookMessage(messageAbout(r)))
}

// AnnounceOutcome adds a message to the commit that approves, refuses or withdraws an open request. It
// replaces the request's first message if that is still pending.
func AnnounceOutcome(t *txn.Tx, r *iapmeshv1.AccessRequest) {
	if !hasWebhook(t.View, r.Group) {
		return
	}
	m := messageAbout(r)
	m.Outcome, m.OutcomeAt = r.State, state.Stamp(t.Now)
	for _, p := range state.AnsweredBy(r) {
		m.AnsweredBy = append(m.AnsweredBy, displayName(p))
	}
	t.Put(state.PutWebhookMessage(m))
}

func messageAbout(r *iapmeshv1.AccessRequest) *iapmeshv1.WebhookMessage {
	return &iapmeshv1.WebhookMessage{RequestId: r.Id, Group: r.Group, Requester: displayName(r.Requester),
		Emergency: r.SelfApproved, AskedAt: r.AskedAt, Duration: cmp.Or(r.Granted, r.Duration)}
}

func displayName(p *iapmeshv1.AccessPerson) string { return cmp.Or(p.GetEmail(), p.GetSubject()) }

func isOutcome(m *iapmeshv1.WebhookMessage) bool {
	return m.GetOutcome() != iapmeshv1.AccessRequestState_ACCESS_REQUEST_STATE_UNSPECIFIED
}

func hasWebhook(v *state.View, group string) bool {
	g := v.Config.TemporaryGroups[group]
	return g != nil && g.Webhook.Secret != ""
}

// waiting returns the pending messages that are still relevant, oldest first. Emergency messages are always
// relevant.
func waiting(v *state.View, now time.Time) []*iapmeshv1.WebhookMessage {
	return slices.DeleteFunc(v.WebhookMessages(), func(m *iapmeshv1.WebhookMessage) bool {
		r := v.AccessRequest(m.RequestId)
		return !m.Emergency && (r == nil || !isOutcome(m) && !state.IsOpen(r, now))
	})
}

// obsolete is a webhook record that can be deleted from the replicated state.
type obsolete struct {
	key     string
	dropped *iapmeshv1.WebhookMessage // set if the record is an undelivered emergency message
	why     string                    // why the emergency message is dropped
}

// obsoleteRecords returns the webhook records that can be deleted. It does not use the clock: the message for
// an expired request is deleted along with the request.
func obsoleteRecords(v *state.View) (out []obsolete) {
	late := 0
	for _, m := range slices.Backward(v.WebhookMessages()) {
		key, r := state.PrefixWebhookMessage+m.RequestId, v.AccessRequest(m.RequestId)
		switch {
		case !m.Emergency:
			isOpen := r.GetState() == iapmeshv1.AccessRequestState_ACCESS_REQUEST_STATE_OPEN
			if !hasWebhook(v, m.Group) || r == nil || !isOpen && !isOutcome(m) {
				out = append(out, obsolete{key: key})
			}
		case !hasWebhook(v, m.Group):
			out = append(out, obsolete{key, m, "the group or its webhook was removed"})
		case r == nil && late == MaxLateEmergencies:
			out = append(out, obsolete{key, m, "too many newer messages wait"})
		case r == nil:
			late++
		}
	}

	for group := range v.WebhookFailures() {
		if !hasWebhook(v, group) {
			out = append(out, obsolete{key: state.PrefixWebhookFailure + group})
		}
	}
	return out
}

// sweep deletes a batch of obsolete records.
func (s *Sender) sweep(ctx context.Context) error {
	var batch []obsolete
	_, err := s.cfg.Writer.Act(ctx, "delete messages of webhooks", func(t *txn.Tx) error {
		t.Upkeep(action.OfWebhooks)
		batch = obsoleteRecords(t.View)
		batch = batch[:min(len(batch), txn.BatchSize)]
		for _, o := range batch {
			t.Delete(o.key)
			if m := o.dropped; m != nil {
				t.RecordWith(action.DropWebhookMessage, audit.Record{RequestID: m.RequestId,
					Actor: audit.Actor{Subject: "leader"}, Detail: map[string]string{"reason": o.why,
						"group": identity.TemporaryPrefix + m.Group, "requester": m.Requester}})
			}
		}
		return nil
	})
	if err != nil {
		return err
	}

	for _, o := range batch {
		if m := o.dropped; m != nil {
			s.cfg.Writer.Logger.Error("the webhook notification about an emergency access was never delivered",
				"group", m.Group,
				"access_request", m.RequestId, "reason", o.why)
		}
	}
	return nil
}

// store commits the result of a delivery.
func (s *Sender) store(ctx context.Context, d delivery, r result) error {
	_, err := s.cfg.Writer.Act(ctx, "store the answer of a webhook", func(t *txn.Tx) error {
		t.Upkeep(action.OfWebhooks)
		targets := s.targets(t.View)
		if !r.accepted() {
			if targets[d.group].is(d.target) { // ignore the failure if the webhook has since changed
				putFailure(t, d, r)
			}
			return nil
		}

		isDelivered := func(m *iapmeshv1.WebhookMessage) bool { return proto.Equal(m, d.message) }
		// An outcome message may have replaced the delivered message, and must be kept.
		if slices.ContainsFunc(t.View.WebhookMessages(), isDelivered) {
			t.Delete(state.PrefixWebhookMessage + d.message.RequestId)
		}

		for group := range t.View.WebhookFailures() { // groups can share a webhook
			if targets[group].is(d.target) && t.Writes() < txn.BatchSize {
				t.Delete(state.PrefixWebhookFailure + group)
			}
		}
		return nil
	})
	return err
}

// putFailure records a failed delivery, unless the same failure is already stored.
func putFailure(t *txn.Tx, d delivery, r result) {
	before := t.View.WebhookFailures()[d.group]
	f := &iapmeshv1.WebhookFailure{Group: d.group, Reason: r.reason, Checksum: d.target.checksum,
		Since: cmp.Or(before.GetSince(), state.Stamp(t.Now))}
	if r.retryAfter > 0 {
		f.RetryAt = state.Stamp(t.Now.Add(r.retryAfter))
	}
	if !proto.Equal(f, before) {
		t.Put(state.PutWebhookFailure(f))
	}
}

// mustWait reports whether the receiver's Retry-After delay is still in effect. A retry time too far in the
// future comes from a wrong clock and is ignored.
func mustWait(f *iapmeshv1.WebhookFailure, now time.Time) bool {
	left := state.Time(f.RetryAt).Sub(now)
	return left > 0 && left <= maxRetryAfter+time.Minute
}

// Warnings returns a warning for each group whose webhook has no URL or whose last delivery failed. It reads
// only the replicated state, so every leader reports the same warnings.
func (s *Sender) Warnings(v *state.View) (out []*iapmeshv1.Warning) {
	now, targets := s.cfg.Writer.Now(), s.targets(v)
	messages, emergencies := map[string]int{}, map[string]int{}
	for _, m := range waiting(v, now) {
		messages[m.Group]++
		if m.Emergency {
			emergencies[m.Group]++
		}
	}

	for _, group := range slices.Sorted(maps.Keys(targets)) {
		w := &iapmeshv1.Warning{Kind: iapmeshv1.WarningKind_WARNING_KIND_WEBHOOK, Subject: group,
			Text: "the webhook for temporary group " + group + " is failing: "}
		switch f, err := v.WebhookFailures()[group], targets[group].err; {
		case err != nil:
			w.Text += err.Error()
			w.Command = "iapmesh set secret " + v.Config.TemporaryGroups[group].Webhook.Secret + " --file FILE"
		case f != nil:
			w.Text += f.Reason
			w.Since, w.Command = f.Since, "iapmesh test webhook "+group
			if mustWait(f, now) {
				w.Text += ". The receiver asked not to retry before " + phrase.Time(state.Time(f.RetryAt))
			}
			if messages[group] == 0 {
				w.Text += ". No messages are queued, so the leader will not retry automatically"
			}
		default:
			continue
		}

		if n := messages[group]; n > 0 {
			w.Text += ". Not delivered yet: " + phrase.Count(n, "message")
		}
		if n := emergencies[group]; n > 0 {
			w.Text += fmt.Sprintf(", %d of them about EMERGENCY ACCESS", n)
		}
		out = append(out, w)
	}
	return out
}
