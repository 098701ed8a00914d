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
)

// Track is Call for a stream that a node keeps open to the leader. stream must call found whenever the leader
// answers. Only one Track may run at a time.
//
// Track is the search that all calls of this client share. While it finds no leader, the other calls wait for
// it, so the cost of an outage does not grow with their number.
func (c *Client) Track(
	ctx context.Context,
	stream func(ctx context.Context, to iapmeshv1.MeshServiceClient, found func(), o ...grpc.CallOption) error,
) error {
	defer c.endOutage()

	for {
		answered, errs, err := c.round(ctx, func(n ControlNode, conn *grpc.ClientConn, o grpc.CallOption) error {
			return stream(ctx, iapmeshv1.NewMeshServiceClient(conn), func() { c.found(n) }, o)
		})
		if answered {
			return err
		}

		o := c.noteOutage(errs)
		if pause(ctx, o.backoff(), c.jitter(ctx)) != nil {
			return noLeader(ctx, errs)
		}
	}
}

// outage is a period in which Track finds no leader.
type outage struct {
	began time.Time
	over  chan struct{}           // closed when a leader has answered, or Track has returned
	errs  atomic.Pointer[[]error] // of the last round
	turn  chan time.Time          // holds the time of the next turn, unless a call is waiting for that time
}

// noteOutage records a failed round of Track, and returns the current outage.
func (c *Client) noteOutage(errs []error) *outage {
	if o := c.outage.Load(); o != nil {
		o.errs.Store(&errs)
		return o
	}

	o := &outage{began: time.Now(), over: make(chan struct{}), turn: make(chan time.Time, 1)}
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

// awaitTurn waits until the outage is over, or until the caller may try a round itself. One waiting call may
// do so after each pause: in a large mesh Track adds seconds of jitter, and a leader that refuses the stream
// may still accept other calls.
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
