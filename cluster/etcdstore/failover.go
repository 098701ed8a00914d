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

// etcd's client sends requests to all connected members in turn, including a member that is frozen or cut off
// from its peers. The interceptor in this file moves such a request to the next member. See
// docs/decisions/0131.

const (
	// failoverAfter is how long the first attempt waits for a member. Each further attempt waits twice as long,
	// so that a slow request still completes.
	failoverAfter = time.Second
	maxRetryPause = 100 * time.Millisecond
)

// delivery tracks the attempts of a write.
type delivery struct {
	once       bool // the write must not be sent again if an attempt may have been applied
	unanswered bool // an attempt may have been applied, or may still be
	unserved   bool // failover has given up
}

type deliveryKey struct{}

func withDelivery(ctx context.Context, d *delivery) context.Context {
	return context.WithValue(ctx, deliveryKey{}, d)
}

// failover returns an interceptor that repeats a request until a member serves it or its context ends. Every
// request must be safe to repeat, unless its delivery says otherwise.
//
// If no member serves the request, the error has the last complaint of etcd or of the connection. It has no
// gRPC status, because etcd's client would replace that with "context deadline exceeded".
func failover(members int) grpc.UnaryClientInterceptor {
	return func(
		ctx context.Context, method string, req, reply any, cc *grpc.ClientConn, invoke grpc.UnaryInvoker,
		opts ...grpc.CallOption,
	) error {
		d, tracked := ctx.Value(deliveryKey{}).(*delivery)
		if !tracked {
			d = &delivery{}
		}
		if !strings.HasPrefix(method, "/etcdserverpb.Maintenance/") { // a member without a leader has a status
			ctx = clientv3.WithRequireLeader(ctx)
		}

		patience, pause := failoverAfter, wait.Backoff{First: time.Millisecond, Max: maxRetryPause}
		cause := "no response in time"
		for {
			attempt, cancel := ctx, func() {}
			if members > 1 && !d.once {
				attempt, cancel = context.WithTimeout(ctx, patience)
			}
			var member peer.Peer
			err := invoke(attempt, method, req, reply, cc, append(opts, grpc.Peer(&member))...)
			cancel()

			switch code := status.Code(err); {
			case errors.Is(rpctypes.Error(err), rpctypes.ErrNoLeader): // rejected before it was proposed
				cause = rpctypes.ErrNoLeader.Error()
			case code != codes.Unavailable && code != codes.DeadlineExceeded && code != codes.Canceled:
				return err
			default:
				if member.Addr != nil {
					d.unanswered, patience = true, 2*patience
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

// explanation returns the text of an error, unless it only says that a context has ended. A request that
// found no connection ends with its deadline too, but then gRPC adds why the last connection failed.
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
