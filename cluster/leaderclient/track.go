package leaderclient

import (
	"context"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"

	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const (
	// backoffAfter is how long the pause between rounds stays at RetryEvery, so that backoff does not slow down
	// an ordinary election. After that, the pause grows with the length of the outage.
	backoffAfter = 6 * time.Second
	maxPause     = time.Second
	// promptRound is less than every timeout of a connection or call.
	promptRound = 2 * time.Second
)

// Track is like Call, but for a long-lived stream to the leader. stream must call found whenever the leader
// responds. Only one Track may run at a time.
//
// Track searches for the leader on behalf of all calls on this client. While it cannot find a leader, the
// other calls wait for it, so the load during an outage does not grow with the number of calls.
func (c *Client) Track(
	ctx context.Context,
	stream func(ctx context.Context, to iapmeshv1.MeshServiceClient, found func(), o ...grpc.CallOption) error,
) error {
	defer c.endOutage()

	for {
		began := time.Now()
		answered, errs, err := c.round(ctx, func(n ControlNode, conn *grpc.ClientConn, o grpc.CallOption) error {
			return stream(ctx, iapmeshv1.NewMeshServiceClient(conn), func() { c.noteLeader(n) }, o)
		})
		if answered {
			return err
		}

		o := c.noteOutage(errs, time.Since(began) < promptRound)
		if pause(ctx, o.backoff(), c.jitter(ctx)) != nil {
			return noLeader(ctx, errs)
		}
	}
}

// InOutage reports whether Track has asked every control node in vain, and no leader has responded since.
func (c *Client) InOutage() bool { return c.outage.Load() != nil }

// KnowsNoLeader is like InOutage, but false if the outage began with a timeout. A control node that is silent
// may be a leader that is slow, or whose answer this node was too slow to read.
func (c *Client) KnowsNoLeader() bool {
	o := c.outage.Load()
	return o != nil && o.prompt
}

// outage is a period during which Track cannot find a leader.
type outage struct {
	began  time.Time
	prompt bool                    // whether the first round failed without a timeout
	over   chan struct{}           // closed when a leader responds or Track returns
	errs   atomic.Pointer[[]error] // errors from the most recent round
	// turn holds the earliest time at which a waiting call may try a round. It is empty while a call is waiting
	// for that time.
	turn chan time.Time
}

// noteOutage records a failed round of Track, and returns the current outage.
func (c *Client) noteOutage(errs []error, prompt bool) *outage {
	if o := c.outage.Load(); o != nil {
		o.errs.Store(&errs)
		return o
	}

	o := &outage{began: time.Now(), prompt: prompt, over: make(chan struct{}), turn: make(chan time.Time, 1)}
	o.errs.Store(&errs)
	o.turn <- o.began
	c.outage.Store(o)
	return o
}

func (c *Client) endOutage() {
	if o := c.outage.Swap(nil); o != nil {
		close(o.over)
	}
}

func (o *outage) backoff() time.Duration {
	return min(max(time.Since(o.began)/(backoffAfter/RetryEvery), RetryEvery), maxPause)
}

// awaitTurn blocks until the outage is over or the caller may try a round itself. One waiting call is let
// through per backoff interval, because Track adds seconds of jitter in a large mesh, and because a leader
// that refuses the stream may still accept other calls.
func (o *outage) awaitTurn(ctx context.Context) error {
	var next time.Time
	select {
	case next = <-o.turn:
	case <-o.over:
		return nil
	case <-ctx.Done():
		return noLeader(ctx, *o.errs.Load())
	}

	select {
	case <-time.After(time.Until(next)):
		o.turn <- time.Now().Add(o.backoff())
		return nil
	case <-o.over:
		return nil
	case <-ctx.Done():
		o.turn <- next
		return noLeader(ctx, *o.errs.Load())
	}
}
