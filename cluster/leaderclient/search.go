// Package leaderclient finds the mesh's leader among the control nodes, and sends RPCs to it. A follower
// rejects such an RPC with Unavailable, without changing anything, and names the leader in the
// peer.LeaderTrailer trailer.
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

// Search tries control nodes in turn until one returns a result other than Unavailable. T identifies a
// control node, for example by its address.
type Search[T comparable] struct {
	Candidates func() []T // called for each round; returns the most likely leader first
	// Ask performs the call on one candidate. Along with an Unavailable error, it may return other candidates,
	// such as the leader, which are tried next.
	Ask func(ctx context.Context, candidate T) (others []T, err error)
	// Failed is called with the errors of each round in which all candidates were unavailable. If it returns an
	// error, the search stops. If Failed is nil, the search continues until the context is done.
	Failed func(errs []error) error
	Pause  time.Duration // delay between rounds
	Jitter time.Duration // maximum random delay added to Pause
}

// maxCandidates limits how many control nodes one round tries, because Ask may return any number of them.
const maxCandidates = 32

// Run returns the first result that is not Unavailable. If ctx is done first, it returns Unavailable.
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

// round tries each candidate once. It returns the first result that is not Unavailable or, if there is no
// such result, the errors from all candidates.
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

// noLeader returns the error for a search whose context is done. errs holds the errors from the last round.
func noLeader(ctx context.Context, errs []error) error {
	return fault.New(fault.Unavailable, "no leader responded: %w",
		errors.Join(append(slices.Clip(errs), context.Cause(ctx))...))
}
