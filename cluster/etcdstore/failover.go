package etcdstore

import (
	"context"
	"errors"
	"strings"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"

	"github.com/iapmesh/iapmesh/internal/wait"
)

// The etcd client sends requests round-robin to all connected members, including members that are frozen or
// partitioned from their peers. The interceptor in this file retries such requests on the next member. See
// docs/decisions/0131.

const (
	// failoverAfter is how long the first attempt waits for a member. Each further attempt waits twice as long,
	// so that a slow request still completes.
	failoverAfter = time.Second
	maxRetryPause = 100 * time.Millisecond
)

// delivery tracks the outcome of a write across failover retries.
type delivery struct {
	once       bool // the write must not be sent again if an attempt may have been applied
	unanswered bool // an attempt got no response, so it may have been or may yet be applied
	unserved   bool // the failover interceptor gave up
}

type deliveryKey struct{}

func withDelivery(ctx context.Context, d *delivery) context.Context {
	return context.WithValue(ctx, deliveryKey{}, d)
}

// failover returns an interceptor that retries a request until a member serves it or its context is done.
// Every request must be safe to retry, unless it has a delivery with once set.
//
// If no member serves the request, the returned error contains the last error message from etcd or the
// connection. It carries no gRPC status, because the etcd client would replace such an error with "context
// deadline exceeded".
func failover(members int) grpc.UnaryClientInterceptor {
	return func(
		ctx context.Context, method string, req, reply any, cc *grpc.ClientConn, invoke grpc.UnaryInvoker,
		opts ...grpc.CallOption,
	) error {
		d, tracked := ctx.Value(deliveryKey{}).(*delivery)
		if !tracked {
			d = &delivery{}
		}
		// Maintenance calls such as Status must also work on a member that has no leader.
		if !strings.HasPrefix(method, "/etcdserverpb.Maintenance/") {
			ctx = clientv3.WithRequireLeader(ctx)
		}

		timeout, pause := failoverAfter, wait.Backoff{First: time.Millisecond, Max: maxRetryPause}
		cause := "no response in time"
		for {
			attempt, cancel := ctx, func() {}
			if members > 1 && !d.once {
				attempt, cancel = context.WithTimeout(ctx, timeout)
			}
			var member peer.Peer
			err := invoke(attempt, method, req, reply, cc, append(opts, grpc.Peer(&member))...)
			cancel()

			switch code := status.Code(err); {
			// Safe to retry: etcd rejected the request before proposing it to Raft.
			case errors.Is(rpctypes.Error(err), rpctypes.ErrNoLeader):
				cause = rpctypes.ErrNoLeader.Error()
			case code != codes.Unavailable && code != codes.DeadlineExceeded && code != codes.Canceled:
				return err
			default:
				if member.Addr != nil {
					d.unanswered, timeout = true, 2*timeout
				}
				if text, ok := explanation(err, member.Addr != nil); ok {
					cause = text
				}
			}

			if d.once && d.unanswered || wait.Sleep(ctx, pause.Next()) != nil || ctx.Err() != nil {
				d.unserved = true
				return errors.New(cause)
			}
		}
	}
}

// explanation returns the message of err, or false if err only reports that a context is done. A request that
// could not connect also fails with a deadline error, but gRPC then includes the last connection error, which
// is worth reporting.
func explanation(err error, sent bool) (string, bool) {
	s := status.Convert(err)
	if s.Code() == codes.Unavailable {
		return s.Message(), true
	}
	if !sent && strings.Contains(s.Message(), "connection error") {
		return s.Message(), true
	}
	return "", false
}
