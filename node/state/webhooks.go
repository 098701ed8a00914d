package state

import (
	"cmp"
	"maps"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/cluster/store"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// This file holds the messages that the leader has yet to send to the webhooks of temporary groups. A message
// is stored separately from its request, because a request's validity depends on the revision of its last
// write, and a void request is deleted immediately. Callers must not modify the returned records.

// PutWebhookMessage returns the store entry for a pending webhook message.
func PutWebhookMessage(m *iapmeshv1.WebhookMessage) store.Entry {
	return put(PrefixWebhookMessage+m.RequestId, m)
}

// PutWebhookFailure returns the store entry that records why a group's webhook is failing.
func PutWebhookFailure(f *iapmeshv1.WebhookFailure) store.Entry {
	return put(PrefixWebhookFailure+f.Group, f)
}

// webhooks holds pending messages and delivery failures. It is immutable once it is part of a view.
type webhooks struct {
	messages map[string]*iapmeshv1.WebhookMessage // by request ID
	failures map[string]*iapmeshv1.WebhookFailure // by group
}

// orNone returns *w, or the zero value if w is nil.
func (w *webhooks) orNone() webhooks {
	if w == nil {
		return webhooks{}
	}
	return *w
}

// after returns the webhook records that result from applying entries, and any decoding errors.
func (w webhooks) after(entries []store.Entry) (*webhooks, []error) {
	var messageProblems, failureProblems []error
	w.messages, messageProblems = recordsAfter(w.messages, entries, PrefixWebhookMessage,
		(*iapmeshv1.WebhookMessage).GetRequestId)
	w.failures, failureProblems = recordsAfter(w.failures, entries, PrefixWebhookFailure,
		(*iapmeshv1.WebhookFailure).GetGroup)
	return &w, slices.Concat(messageProblems, failureProblems)
}

// recordsAfter applies the entries under prefix to a copy of records. If there are no such entries, it
// returns records without copying.
func recordsAfter[T any, P message[T]](
	records map[string]P, entries []store.Entry, prefix string, named func(P) string,
) (_ map[string]P, problems []error) {
	var next map[string]P
	for _, e := range entries {
		id, found := strings.CutPrefix(e.Key, prefix)
		if !found {
			continue
		}

		if next == nil {
			next = map[string]P{}
			maps.Copy(next, records)
		}
		if err := record(next, id, e, noErr(func(p P) P { return p }), named); err != nil {
			problems = append(problems, err)
		}
	}

	if next == nil {
		return records, nil
	}
	return next, problems
}

// WebhookMessages returns the pending webhook messages, oldest first.
func (v *View) WebhookMessages() []*iapmeshv1.WebhookMessage {
	messages := maps.Values(v.webhooks.orNone().messages)
	return slices.SortedFunc(messages, func(a, b *iapmeshv1.WebhookMessage) int {
		return cmp.Or(Time(a.AskedAt).Compare(Time(b.AskedAt)), strings.Compare(a.RequestId, b.RequestId))
	})
}

// WebhookFailures returns the webhooks whose last delivery failed, keyed by group name.
func (v *View) WebhookFailures() map[string]*iapmeshv1.WebhookFailure {
	return v.webhooks.orNone().failures
}
