package peer

import (
	"context"
	"sync"
	"time"

	"github.com/iapmesh/iapmesh/internal/wait"
)

// patience is the time for which a port may stop accepting while its handshakes are at their limit. After a
// change of the leader, all nodes connect at once. If each new handshake ended the oldest, few would finish.
//
// Waiting uses it up, and only handshakes of trusted peers give it back. So strangers who stall theirs hold
// the port up once, and after that the oldest handshake gives way at once.
type patience struct {
	most  time.Duration
	ended chan struct{} // a handshake has ended

	mu   sync.Mutex
	left time.Duration
}

// handshakesToRecover is how many give all patience back.
const handshakesToRecover = 100

func newPatience(most time.Duration) *patience {
	return &patience{most: most, left: most, ended: make(chan struct{}, 1)}
}

// wait returns when there is room, when no patience is left, or when ctx ends. It is for one goroutine.
func (p *patience) wait(ctx context.Context, hasRoom func() bool) {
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

func (p *patience) wake() { wait.Signal(p.ended) }

// earn is called for each handshake of a trusted peer.
func (p *patience) earn() { p.add(p.most / handshakesToRecover) }

// add returns what is left afterwards.
func (p *patience) add(d time.Duration) time.Duration {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.left = min(max(p.left+d, 0), p.most)
	return p.left
}
