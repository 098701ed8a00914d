package peer

import (
	"context"
	"net"
	"sync/atomic"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	grpcpeer "google.golang.org/grpc/peer"

	"github.com/iapmesh/iapmesh/internal/fault"
)

// AuthInfo is what gRPC carries about a connection of ours, on both sides.
type AuthInfo struct {
	credentials.CommonAuthInfo
	Conn *Conn // its Peer says who, its ConnectionState exports keying material
}

// AuthType implements credentials.AuthInfo.
func (AuthInfo) AuthType() string { return "iapmesh" }

// handshaken answers a handshake of gRPC for a connection that is through TLS already.
func handshaken(raw net.Conn) (net.Conn, credentials.AuthInfo, error) {
	c, err := Of(raw)
	if err != nil {
		return nil, nil, err
	}
	common := credentials.CommonAuthInfo{SecurityLevel: credentials.PrivacyAndIntegrity}
	return c, AuthInfo{CommonAuthInfo: common, Conn: c}, nil
}

// FromContext says who calls, by the view of now: in a gRPC handler, behind ServerCredentials.
// Unauthenticated if the call did not come through the mesh port; Denied or Unauthenticated if the caller may
// no longer speak. A caller of a Nobody protocol is an Info without Node and Admin.
func FromContext(ctx context.Context) (Info, error) {
	p, ok := grpcpeer.FromContext(ctx)
	if !ok {
		return Info{}, fault.New(fault.Unauthenticated, "the call has no remote address")
	}
	info, ok := p.AuthInfo.(AuthInfo)
	if !ok {
		return Info{}, fault.New(fault.Unauthenticated, "the call did not arrive at the mesh port")
	}
	return info.Conn.Peer()
}

// ServerCredentials are for a grpc.Server that serves listeners of a Port, whose connections are through TLS
// already.
func ServerCredentials() credentials.TransportCredentials { return serverCredentials{} }

type serverCredentials struct{}

func (serverCredentials) ServerHandshake(raw net.Conn) (net.Conn, credentials.AuthInfo, error) {
	return handshaken(raw)
}

func (serverCredentials) ClientHandshake(
	context.Context, string, net.Conn,
) (net.Conn, credentials.AuthInfo, error) {
	return nil, nil, fault.New(fault.Internal, "a client cannot use server credentials")
}

func (serverCredentials) Info() credentials.ProtocolInfo            { return protocolInfo() }
func (s serverCredentials) Clone() credentials.TransportCredentials { return s }
func (serverCredentials) OverrideServerName(string) error           { return nil }

func protocolInfo() credentials.ProtocolInfo {
	return credentials.ProtocolInfo{SecurityProtocol: "tls"}
}

// DialOptions make a grpc.ClientConn connect to a node's mesh port as Dial does, also where the node has
// moved. Targets are "passthrough:///host:port".
func (d *Dialer) DialOptions(proto, node string) []grpc.DialOption {
	return []grpc.DialOption{
		grpc.WithTransportCredentials(dialed{}),
		grpc.WithContextDialer(func(ctx context.Context, addr string) (net.Conn, error) {
			c, err := d.Dial(ctx, proto, node, addr)
			if err != nil {
				return nil, err // not a nil *Conn
			}
			return c, nil
		}),
	}
}

// DialOptions make a grpc.ClientConn run over this one connection, which is never dialed anew: so that what a
// caller signs can be bound to it before the first call. The target is any "passthrough:///…".
func (c *Conn) DialOptions() []grpc.DialOption {
	var used atomic.Bool
	return []grpc.DialOption{
		grpc.WithTransportCredentials(dialed{}),
		grpc.WithContextDialer(func(context.Context, string) (net.Conn, error) {
			if used.Swap(true) {
				return nil, fault.New(fault.Unavailable, "the connection to %s has ended", c.RemoteAddr())
			}
			return c, nil
		}),
	}
}

// dialed are credentials for connections that a Dialer or a Conn's own options gave to gRPC: they are through
// TLS already.
type dialed struct{}

func (dialed) ClientHandshake(
	_ context.Context, _ string, raw net.Conn,
) (net.Conn, credentials.AuthInfo, error) {
	return handshaken(raw)
}

func (dialed) ServerHandshake(net.Conn) (net.Conn, credentials.AuthInfo, error) {
	return nil, nil, fault.New(fault.Internal, "a server cannot use client credentials")
}

func (dialed) Info() credentials.ProtocolInfo            { return protocolInfo() }
func (d dialed) Clone() credentials.TransportCredentials { return d }
func (dialed) OverrideServerName(string) error           { return nil }
