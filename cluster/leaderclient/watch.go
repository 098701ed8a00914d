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

// leaderWatch moves one idempotent call away from a leader that has been replaced. A machine that vanishes
// does not close its connections, and keepalives take much longer to notice than an election takes.
type leaderWatch struct {
	leader func() (id, address string) // nil: the call is not watched
	every  time.Duration
}

func (c *Client) newLeaderWatch(ctx context.Context) leaderWatch {
	if !rpc.IsIdempotent(ctx) {
		return leaderWatch{}
	}
	return leaderWatch{leader: c.Leader, every: watchEvery}
}

// attempt runs a call to node n. It gives up with Unavailable once another node is known to lead.
func (w *leaderWatch) attempt(parent context.Context, n ControlNode, call func(context.Context) error) error {
	if w.leader == nil {
		return call(parent)
	}

	ctx, cancel := context.WithCancel(parent)
	defer cancel()
	go func(every time.Duration) {
		for wait.Sleep(ctx, every) == nil {
			if id, _ := w.leader(); id != "" && id != n.NodeID {
				cancel()
			}
		}
	}(w.every)

	err := call(ctx)
	if status.Code(err) != codes.Canceled || ctx.Err() == nil || parent.Err() != nil {
		return err
	}

	w.every *= 2 // this node's information may be outdated, and n may only be slow
	return status.Errorf(codes.Unavailable, "node %s did not respond, and is not the leader", n.NodeID)
}
