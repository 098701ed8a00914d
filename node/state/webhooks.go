package state

import (
	"cmp"
	"maps"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/cluster/store"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// What the leader has yet to tell the webhooks of temporary groups. A message is no field of its request: a
// request counts from the revision of its last write, and is deleted as soon as it no longer counts. Callers
// must not change the records that they get.

// PutWebhookMessage encodes a message that waits.
func PutWebhookMessage(m *iapmeshv1.WebhookMessage) store.Entry {
	return put(PrefixWebhookMessage+m.RequestId, m)
}

// PutWebhookFailure encodes why the webhook of a group fails.
func PutWebhookFailure(f *iapmeshv1.WebhookFailure) store.Entry {
	return put(PrefixWebhookFailure+f.Group, f)
}

// webhooks never changes once a view has it.
type webhooks struct {
	messages map[string]*iapmeshv1.WebhookMessage // by the id of the request
	failures map[string]*iapmeshv1.WebhookFailure // by group
}

// orNone returns what w points to, which may be nothing.
func (w *webhooks) orNone() webhooks {
	if w == nil {
		return webhooks{}
	}
	return *w
}

// after returns the webhooks after a commit, and the problems of its records.
func (w webhooks) after(entries []store.Entry) (*webhooks, []error) {
	var messageProblems, failureProblems []error
	w.messages, messageProblems = recordsAfter(w.messages, entries, PrefixWebhookMessage,
		(*iapmeshv1.WebhookMessage).GetRequestId)
	w.failures, failureProblems = recordsAfter(w.failures, entries, PrefixWebhookFailure,
		(*iapmeshv1.WebhookFailure).GetGroup)
	return &w, slices.Concat(messageProblems, failureProblems)
}

// recordsAfter applies the entries under a prefix to a copy of the records. Without any, it copies nothing.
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
		if err := record(next, id, e, sure(func(p P) P { return p }), named); err != nil {
			problems = append(problems, err)
		}
	}
	if next == nil {
		return records, nil
	}
	return next, problems
}

// WebhookMessages lists the messages that wait, the oldest first.
func (v *View) WebhookMessages() []*iapmeshv1.WebhookMessage {
	messages := maps.Values(v.webhooks.orNone().messages)
	return slices.SortedFunc(messages, func(a, b *iapmeshv1.WebhookMessage) int {
		return cmp.Or(Time(a.AskedAt).Compare(Time(b.AskedAt)), strings.Compare(a.RequestId, b.RequestId))
	})
}

// WebhookFailures has the webhooks whose last message has failed, by the name of their group.
func (v *View) WebhookFailures() map[string]*iapmeshv1.WebhookFailure {
	return v.webhooks.orNone().failures
}
