// Package callsource carries a caller's IP address to the audit record of its call.
//
// The address comes from the caller's TCP connection. A node that calls another node on a client's behalf,
// such as a console, forwards the address in gRPC metadata. That metadata is trusted only if a node sent it,
// so an administrator cannot choose the address.
package callsource

import (
	"context"
	"net/netip"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	grpcpeer "google.golang.org/grpc/peer"

	"github.com/iapmesh/iapmesh/cluster/peer"
)

// Header is the gRPC metadata key for the address of the original caller.
const Header = "iapmesh-source-address"

// Forward adds the original caller's address to the outgoing calls of ctx, unless it is unknown.
func Forward(ctx context.Context, addr netip.Addr) context.Context {
	if !addr.IsValid() {
		return ctx
	}
	return metadata.AppendToOutgoingContext(ctx, Header, addr.String())
}

// Of returns the address of the original caller of an incoming call. It returns the zero value if a node has
// relayed the call without an address.
func Of(ctx context.Context) netip.Addr {
	if who, err := peer.FromContext(ctx); err != nil || who.Node == nil {
		return remoteAddr(ctx)
	}

	values := metadata.ValueFromIncomingContext(ctx, Header)
	if len(values) != 1 {
		return netip.Addr{}
	}
	addr, _ := netip.ParseAddr(values[0]) // a malformed address counts as unknown
	return addr.Unmap().WithZone("")
}

func remoteAddr(ctx context.Context) netip.Addr {
	p, ok := grpcpeer.FromContext(ctx)
	if !ok || p.Addr == nil {
		return netip.Addr{}
	}
	return Parse(p.Addr.String())
}

// Parse returns the IP address in "host:port", or the zero value if there is none.
func Parse(hostPort string) netip.Addr {
	at, _ := netip.ParseAddrPort(hostPort)
	return at.Addr().Unmap().WithZone("")
}

// Text formats an address for audit.Record.SourceIP. It returns "" if the address is unknown.
func Text(addr netip.Addr) string {
	if !addr.IsValid() {
		return ""
	}
	return addr.String()
}

type sourceKey struct{}

type source struct {
	subject string
	addr    netip.Addr
}

// With returns a context that records the address from which subject, such as "admin/ana", makes a call. An
// empty subject matches any subject; it is for relayed calls, whose author only the handler can determine.
func With(ctx context.Context, subject string, addr netip.Addr) context.Context {
	return context.WithValue(ctx, sourceKey{}, source{subject, addr})
}

// For returns the source address for a record about subject, or "" if subject is not the caller. For example,
// a call can complete an operation that another administrator began.
func For(ctx context.Context, subject string) string {
	s, _ := ctx.Value(sourceKey{}).(source)
	if s.subject != "" && s.subject != subject {
		return ""
	}
	return Text(s.addr)
}

// NodeCalls is the interceptor that adds the source address of a node's call to the context. The source is
// the address that the node has forwarded, or else the node's own address.
func NodeCalls(
	ctx context.Context, req any, _ *grpc.UnaryServerInfo, handler grpc.UnaryHandler,
) (any, error) {
	who, err := peer.FromContext(ctx)
	switch {
	case err != nil: // the handler refuses the caller
	case len(metadata.ValueFromIncomingContext(ctx, Header)) > 0:
		ctx = With(ctx, "", Of(ctx))
	default:
		ctx = With(ctx, who.Name(), remoteAddr(ctx))
	}
	return handler(ctx, req)
}
