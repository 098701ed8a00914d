package leaderclient

import (
	"context"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/iapmesh/iapmesh/internal/rpc"
	"github.com/iapmesh/iapmesh/internal/wait"
)

// watchEvery is how often a waiting call checks whether another node has become the leader.
const watchEvery = 500 * time.Millisecond

// leaderWatch cancels an idempotent call to a leader that has been replaced, so that the call can be retried
// on the new leader. A machine that vanishes does not close its connections, and keepalives take much longer
// than an election to detect that.
type leaderWatch struct {
	leader func() (id, address string) // nil if the call is not watched
	every  time.Duration
}

func (c *Client) newLeaderWatch(ctx context.Context) leaderWatch {
	if !rpc.IsIdempotent(ctx) {
		return leaderWatch{}
	}
	return leaderWatch{leader: c.Leader, every: watchEvery}
}

// attempt runs a call to node n. It cancels the call and returns Unavailable if another node becomes the
// known leader.
func (w *leaderWatch) attempt(parent context.Context, n ControlNode, call func(context.Context) error) error {
	if w.leader == nil {
		return call(parent)
	}

	ctx, cancel := context.WithCancel(parent)
	defer cancel()
	go func(interval time.Duration) {
		for wait.Sleep(ctx, interval) == nil {
			if id, _ := w.leader(); id != "" && id != n.NodeID {
				cancel()
			}
		}
	}(w.every)

	err := call(ctx)
	if status.Code(err) != codes.Canceled || ctx.Err() == nil || parent.Err() != nil {
		return err
	}

	w.every *= 2 // Back off, because this node's leader information may be outdated and n may just be slow.
	return status.Errorf(codes.Unavailable, "node %s did not respond, and is not the leader", n.NodeID)
}
