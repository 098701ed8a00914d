package peer

import (
	"context"
	"errors"
	"net"
	"slices"

	"google.golang.org/grpc"
	grpcpeer "google.golang.org/grpc/peer"

	"github.com/iapmesh/iapmesh/cluster/rpctable"
	"github.com/iapmesh/iapmesh/internal/fault"
)

// entranceProtocols lists the protocols that a node accepts through the entrance. rpctable defines which
// methods are allowed on each protocol. Only a proxy with dial_out may use protocols other than ProtoJoin.
var entranceProtocols = map[string]rpctable.Protocol{ // read-only
	ProtoJoin:    rpctable.Join,
	ProtoMesh:    rpctable.Mesh,
	ProtoAudit:   rpctable.Audit,
	ProtoReverse: "", // no methods, because the accepting node acts as the client
}

// ErrNotForEntrance indicates that a caller or an RPC is not allowed through the entrance.
var ErrNotForEntrance = errors.New("the tunnel endpoint (entrance) only accepts the calls that a " +
	"dial_out proxy needs")

// enteredConn marks a connection that arrived through the entrance.
type enteredConn struct{ net.Conn }

func isEntered(raw net.Conn) bool {
	_, ok := raw.(*enteredConn)
	return ok
}

// ServeEntered serves a connection that arrived through the entrance, as if the port had accepted it. It
// admits only proxies with dial_out, and only for the protocols that they need. raw.RemoteAddr must return
// the caller's address as a *net.TCPAddr, and raw.Close must not block. ServeEntered returns after the
// handshake, when raw is either closed or owned by the protocol's listener.
func (p *Port) ServeEntered(ctx context.Context, raw net.Conn) {
	raw = &enteredConn{raw}
	leave, evicted := p.enteredHandshake.Enter(raw)
	if evicted {
		p.metrics.evicted.WithLabelValues("handshake").Inc()
	}
	p.serve(ctx, raw, leave)
}

// offeredOver filters the protocols offered by a client down to the ones that are allowed on raw.
func offeredOver(raw net.Conn, offered []string) []string {
	if !isEntered(raw) {
		return offered
	}
	return slices.DeleteFunc(slices.Clone(offered), func(proto string) bool {
		_, listed := entranceProtocols[proto]
		return !listed
	})
}

// enteredCall returns the connection of a gRPC call that came through the entrance, and nil for other calls.
func enteredCall(ctx context.Context) *Conn {
	if p, ok := grpcpeer.FromContext(ctx); ok {
		if info, ok := p.AuthInfo.(AuthInfo); ok && isEntered(info.Conn.NetConn()) {
			return info.Conn
		}
	}
	return nil
}

// Entered reports whether a gRPC call came through the entrance.
func Entered(ctx context.Context) bool { return enteredCall(ctx) != nil }

func admitMethod(ctx context.Context, method string) error {
	c := enteredCall(ctx)
	if c == nil {
		return nil
	}

	row, _ := rpctable.Of(method)
	if row.Entrance == "" || row.Entrance != entranceProtocols[c.proto] {
		return fault.New(fault.Denied, "%s: %w", method, ErrNotForEntrance)
	}
	return nil
}

// GuardEntrance is a unary interceptor that rejects calls through the entrance unless the method is allowed
// there. Every gRPC server on a Port must install both GuardEntrance and GuardEntranceStream.
func GuardEntrance(
	ctx context.Context, req any, info *grpc.UnaryServerInfo, handler grpc.UnaryHandler,
) (any, error) {
	if err := admitMethod(ctx, info.FullMethod); err != nil {
		return nil, err
	}
	return handler(ctx, req)
}

// GuardEntranceStream is GuardEntrance for streams.
func GuardEntranceStream(
	srv any, ss grpc.ServerStream, info *grpc.StreamServerInfo, handler grpc.StreamHandler,
) error {
	if err := admitMethod(ss.Context(), info.FullMethod); err != nil {
		return err
	}
	return handler(srv, ss)
}
