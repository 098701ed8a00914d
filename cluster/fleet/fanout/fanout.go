// Package fanout queries many nodes concurrently, for example to list the connections of all proxies.
//
// Silent nodes are queried last. They may still be serving users, but are likely to time out, and must not
// use up the time of the other nodes. Callers choose the nodes, and must report those that did not respond.
package fanout

import (
	"context"
	"strings"
	"syscall"

	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
)

const maxConcurrent = 256

// Silent reports whether a node has stopped reporting to the leader.
func Silent(n *keyring.Node) bool { return n.Silent || n.State == keyring.NodeExpired }

// Each calls ask concurrently for every node, and waits for the calls to return.
func Each(nodes []*keyring.Node, ask func(*keyring.Node)) {
	var calls errgroup.Group
	calls.SetLimit(maxConcurrent)
	for _, silent := range []bool{false, true} {
		for _, n := range nodes {
			if Silent(n) == silent {
				calls.Go(func() error { ask(n); return nil })
			}
		}
	}
	_ = calls.Wait() // ask handles its own errors
}

// Call runs rpc on a new connection to a node. If ctx is already done, Call fails without dialing.
func Call[Response any](
	ctx context.Context, dial func(*keyring.Node) (*grpc.ClientConn, error), n *keyring.Node,
	rpc func(*grpc.ClientConn) (*Response, error),
) (*Response, error) {
	if ctx.Err() != nil {
		return nil, fault.New(fault.Unavailable, "timed out before it was queried")
	}

	conn, err := dial(n)
	if err != nil {
		return nil, err
	}
	defer conn.Close()
	return rpc(conn)
}

// Failure explains why a node did not respond.
type Failure struct {
	Cause       string // without gRPC's wrapping; may come from the node, so sanitize it for display
	Unreachable bool   // no connection was established
	Refused     bool   // nothing listens at the node's address
}

// Explain classifies an error from Call. It matches on the message, because gRPC keeps only the text of a
// dial error.
func Explain(err error) Failure {
	s := status.Convert(err)
	if s.Code() == codes.DeadlineExceeded {
		return Failure{Cause: "timed out"}
	}

	f := Failure{Cause: s.Message(), Refused: strings.Contains(s.Message(), syscall.ECONNREFUSED.Error())}
	if _, cause, found := strings.Cut(f.Cause, "Error while dialing: "); found {
		f.Cause, f.Unreachable = strings.TrimSuffix(cause, `"`), true
	}
	return f
}
