// Package leaderclient finds the control node that leads the mesh, and calls it. Any other control node
// answers Unavailable, changes nothing, and names the leader in the trailer peer.LeaderTrailer.
package leaderclient

import (
	"context"
	"errors"
	"math/rand/v2"
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/wait"
)

// Search asks control nodes in turn until one gives an answer that is not Unavailable. T says how to reach
// one.
type Search[T comparable] struct {
	Candidates func() []T // for each round; the likeliest leader first
	// Ask makes the call. With an Unavailable error it may name others, such as the leader: they are next.
	Ask func(ctx context.Context, candidate T) (others []T, err error)
	// Failed gets the errors of each round in which nobody answered. An error that it returns ends the search.
	// Nil: the search ends with the context.
	Failed func(errs []error) error
	Pause  time.Duration // between two rounds
	Jitter time.Duration // each pause is longer by a random part of this
}

// maxCandidates limits how many control nodes one round asks, because others may name any number.
const maxCandidates = 32

// Run returns the first answer that is not Unavailable, or Unavailable once ctx has ended.
func (s Search[T]) Run(ctx context.Context) error {
	for {
		answered, errs, err := s.round(ctx)
		if answered {
			return err
		}

		if s.Failed != nil {
			if err := s.Failed(errs); err != nil {
				return err
			}
		}
		if pause(ctx, s.Pause, s.Jitter) != nil {
			return noLeader(ctx, errs)
		}
	}
}

// round asks each candidate once. It returns the first answer that is not Unavailable, or all the errors.
func (s Search[T]) round(ctx context.Context) (answered bool, errs []error, answer error) {
	queue := s.Candidates()
	for i := 0; i < len(queue) && (i == 0 || ctx.Err() == nil); i++ {
		if slices.Contains(queue[:i], queue[i]) {
			continue
		}

		others, err := s.Ask(ctx, queue[i])
		if !fault.Is(err, fault.Unavailable) {
			return true, nil, err
		}

		errs = append(errs, err)
		for _, other := range others {
			if !slices.Contains(queue[:i+1], other) && len(queue) < maxCandidates {
				queue = slices.Insert(queue, i+1, other)
			}
		}
	}
	return false, errs, nil
}

func pause(ctx context.Context, d, jitter time.Duration) error {
	return wait.Sleep(ctx, d+rand.N(jitter+1)) //nolint:gosec // no secret
}

// noLeader is the error of a search whose context has ended. errs are the errors of its last round.
func noLeader(ctx context.Context, errs []error) error {
	return fault.New(fault.Unavailable, "no leader responded: %w",
		errors.Join(append(slices.Clip(errs), context.Cause(ctx))...))
}
