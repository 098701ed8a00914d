package peer

import (
	"context"
	"sync"
	"time"

	"github.com/iapmesh/iapmesh/internal/wait"
)

// waitBudget limits how long a port may pause accepting connections while it is at its handshake limit. After
// a leader change, all nodes connect at the same time, and few handshakes would finish if each new one
// evicted the oldest.
//
// Waiting drains the budget, and only successful handshakes of trusted peers refill it. Unauthenticated
// clients that stall their handshakes can therefore delay the port only once. After that, the oldest
// handshake is evicted immediately.
type waitBudget struct {
	most  time.Duration
	ended chan struct{} // signaled when a handshake ends

	mu   sync.Mutex
	left time.Duration
}

// handshakesToRecover is the number of trusted handshakes that completely refill an empty waitBudget.
const handshakesToRecover = 100

func newWaitBudget(limit time.Duration) *waitBudget {
	return &waitBudget{most: limit, left: limit, ended: make(chan struct{}, 1)}
}

// wait blocks until hasRoom returns true, the budget is used up, or ctx is done. It must not be called
// concurrently.
func (p *waitBudget) wait(ctx context.Context, hasRoom func() bool) {
	for left := p.add(0); left > 0 && ctx.Err() == nil && !hasRoom(); {
		began := time.Now()
		select {
		case <-p.ended:
		case <-time.After(left):
		case <-ctx.Done():
		}
		left = p.add(-time.Since(began))
	}
}

func (p *waitBudget) wake() { wait.Signal(p.ended) }

// refill restores part of the budget. It is called after each handshake of a trusted peer.
func (p *waitBudget) refill() { p.add(p.most / handshakesToRecover) }

// add adjusts the budget by d, and returns the remaining budget.
func (p *waitBudget) add(d time.Duration) time.Duration {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.left = min(max(p.left+d, 0), p.most)
	return p.left
}
