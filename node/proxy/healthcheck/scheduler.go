package healthcheck

import (
	"context"
	"hash/maphash"
	"math/rand/v2"
	"sync"
	"time"

	"github.com/iapmesh/iapmesh/internal/wait"
)

const (
	idleRounds  = 4   // rounds between checks at PaceIdle
	roundBudget = 400 // maximum total cost per round, for each pace
	// maxProbers is how many nodes with the same routes in one region check at the full PaceIdle rate. Beyond
	// that, the nodes share that total rate, so that the load on an application does not grow with the mesh.
	maxProbers = 32
)

// Relative costs of checks, for Check.Cost.
const (
	CostHandshake = 1 // a TCP handshake
	CostRequest   = 8 // a request, a TLS handshake or a DNS lookup
)

// Pace specifies how often a check runs. Each pace has its own budget.
type Pace int

// The possible values of Pace.
const (
	PaceFast Pace = iota // every round
	PaceIdle             // for a healthy subject, or a fault that will not resolve itself
	// PaceGone runs every round. It is for nodes that have vanished, of which there may be thousands.
	PaceGone
	// PacePeer is for healthy proxies in other regions. Each round runs about one such check.
	PacePeer
	paces
)

// Check is an active health check.
type Check struct {
	Pace Pace
	Cost int // if zero, the budget never delays the check
	// Region is set if the check is for a proxy in another region, whatever its pace.
	Region string
	Run    func(context.Context)
}

// Scheduler runs active checks in rounds. K identifies a check from one round to the next.
type Scheduler[K comparable] struct {
	every time.Duration
	seed  maphash.Seed
	round uint64
	peers peerRotation[K]

	running sync.WaitGroup
	busy    sync.Map // set of K with a check in progress, which may outlast a round
}

// NewScheduler returns a Scheduler whose rounds have the given length.
func NewScheduler[K comparable](interval time.Duration) *Scheduler[K] {
	return &Scheduler[K]{every: interval, seed: maphash.MakeSeed()}
}

// Round starts each due check at a random time within the round, and returns immediately. nodes is the number
// of nodes that run the same checks.
func (s *Scheduler[K]) Round(ctx context.Context, checks map[K]Check, nodes int) {
	var cost [paces]int
	for _, c := range checks {
		cost[c.Pace] += c.Cost
	}

	parts := func(n, size int) uint64 { return uint64(max(1, (n+size-1)/size)) }
	idleInterval := idleRounds * parts(nodes, maxProbers)
	for key, c := range checks {
		interval := parts(cost[c.Pace], roundBudget)
		if c.Pace == PaceIdle {
			interval = max(interval, idleInterval)
		}
		if c.Pace != PacePeer && (s.round+maphash.Comparable(s.seed, key))%interval == 0 {
			s.start(ctx, key, c)
		}
	}

	for _, key := range s.peers.due(checks, s.round, idleInterval, s.seed) {
		s.start(ctx, key, checks[key])
	}
	s.round++
}

func (s *Scheduler[K]) start(ctx context.Context, key K, c Check) {
	_, busy := s.busy.LoadOrStore(key, nil)
	if busy {
		return
	}

	s.running.Go(func() {
		defer s.busy.Delete(key)
		if wait.Sleep(ctx, rand.N(s.every)) == nil { //nolint:gosec // no secret
			c.Run(ctx)
		}
	})
}

// Wait blocks until all checks have finished.
func (s *Scheduler[K]) Wait() { s.running.Wait() }
