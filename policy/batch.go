package policy

import (
	"iter"
	"strconv"

	"github.com/cedar-policy/cedar-go"
	"github.com/cedar-policy/cedar-go/types"
	"github.com/cedar-policy/cedar-go/x/exp/eval"
)

// batch evaluates many conditions with one call to Cedar, because a call costs more than a typical condition.
type batch struct {
	policies []*cedar.Policy
	outcomes []*outcome
	ids      []cedar.PolicyID // "0", "1", …; reused across calls
}

// add queues a condition for evaluation. p is the condition's policy and must be a permit, and o receives the
// result.
func (b *batch) add(p *cedar.Policy, o *outcome) {
	b.policies, b.outcomes = append(b.policies, p), append(b.outcomes, o)
	if len(b.ids) < len(b.policies) {
		b.ids = append(b.ids, cedar.PolicyID(strconv.Itoa(len(b.ids))))
	}
}

// evaluate runs the queued conditions and empties the batch. It sets bits in the outcome of each condition
// that is true, and sets unsure if Cedar reports an error.
func (b *batch) evaluate(env eval.Env, bits outcome) {
	principal, _ := env.Principal.(types.EntityUID)
	action, _ := env.Action.(types.EntityUID)
	resource, _ := env.Resource.(types.EntityUID)
	context, _ := env.Context.(types.Record)

	_, diagnostic := cedar.Authorize(b, env.Entities,
		cedar.Request{Principal: principal, Action: action, Resource: resource, Context: context})
	for _, reason := range diagnostic.Reasons {
		*b.outcomeOf(reason.PolicyID) |= bits
	}
	for _, failure := range diagnostic.Errors {
		*b.outcomeOf(failure.PolicyID) |= unsure
	}

	b.policies, b.outcomes = b.policies[:0], b.outcomes[:0]
}

func (b *batch) outcomeOf(id cedar.PolicyID) *outcome {
	i, _ := strconv.Atoi(string(id)) // Cedar returns only the batch's own IDs
	return b.outcomes[i]
}

// All implements cedar.PolicyIterator.
func (b *batch) All() iter.Seq2[cedar.PolicyID, *cedar.Policy] {
	return func(yield func(cedar.PolicyID, *cedar.Policy) bool) {
		for i, p := range b.policies {
			if !yield(b.ids[i], p) {
				return
			}
		}
	}
}
