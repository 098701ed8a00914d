package rollout

import (
	"cmp"
	"context"

	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// CheckedLostCommits returns the record of lost commits, or nil. A denial in the record has Problem set if
// and only if the committed state does not currently enforce it, regardless of what was recorded when it was
// recovered.
func (t *Tracker) CheckedLostCommits(ctx context.Context) (*iapmeshv1.LostCommits, error) {
	lost, err := t.LostCommits(ctx)
	if err != nil || lost == nil {
		return nil, err
	}

	_, at, err := t.Store.List(ctx, state.PathLostCommits)
	if err == nil {
		_, err = t.Source.WaitRevision(ctx, at)
	}
	if err != nil {
		return nil, err
	}

	committed := t.Source.Followed().Keyring
	for i, d := range state.DenialsOf(lost.Denials) {
		listed := lost.Denials[i]
		listed.Problem = cmp.Or(listed.Problem, "it has since been lifted, has expired, or was lost again")
		if committed.Refuses(&d) {
			listed.Problem = ""
		}
	}
	return lost, nil
}
