package peer

import (
	"context"
	"errors"
	"net"
	"slices"

	"google.golang.org/grpc"
	grpcpeer "google.golang.org/grpc/peer"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/rpctable"
)

// entranceProtocols are the protocols that a node accepts over the entrance. rpctable says which methods each
// of them carries. Only a proxy with dial_out gets further than ProtoJoin.
var entranceProtocols = map[string]rpctable.Protocol{ // never written
	ProtoJoin:    rpctable.Join,
	ProtoMesh:    rpctable.Mesh,
	ProtoAudit:   rpctable.Audit,
	ProtoReverse: "", // the other node is the client there
}

// ErrNotForEntrance is why a caller or a call is refused over the entrance.
var ErrNotForEntrance = errors.New("the tunnel endpoint (entrance) only accepts the calls that a " +
	"dial_out proxy needs")

// enteredConn is a connection that came to the entrance.
type enteredConn struct{ net.Conn }

func isEntered(raw net.Conn) bool {
	_, ok := raw.(*enteredConn)
	return ok
}

// ServeEntered serves a connection that came to the entrance, as if the port had accepted it. It admits only
// proxies with dial_out, and only for what they need. raw.RemoteAddr is the caller's address, a *net.TCPAddr,
// and raw.Close must not block. ServeEntered returns after the handshake: then raw is closed, or belongs to
// the protocol's listener.
func (p *Port) ServeEntered(ctx context.Context, raw net.Conn) {
	raw = &enteredConn{raw}
	leave, evicted := p.enteredHandshake.Enter(raw)
	if evicted {
		p.metrics.evicted.WithLabelValues("handshake").Inc()
	}
	p.serve(ctx, raw, leave)
}

// offeredOver leaves those of a client's protocols that it may speak over a connection.
func offeredOver(raw net.Conn, offered []string) []string {
	if !isEntered(raw) {
		return offered
	}
	return slices.DeleteFunc(slices.Clone(offered), func(proto string) bool {
		_, listed := entranceProtocols[proto]
		return !listed
	})
}

// enteredCall returns the connection of a gRPC call; nil if it did not come through the entrance.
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

// GuardEntrance is the interceptor that refuses methods over the entrance. Each gRPC server of a Port needs
// it, and GuardEntranceStream.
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
