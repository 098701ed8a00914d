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

// AuthInfo is the gRPC credentials.AuthInfo of a mesh connection, on both the client and the server.
type AuthInfo struct {
	credentials.CommonAuthInfo
	Conn *Conn // provides the peer's identity and the TLS connection state
}

// AuthType implements credentials.AuthInfo.
func (AuthInfo) AuthType() string { return "iapmesh" }

// skipHandshake implements the gRPC credentials handshake for a connection whose TLS handshake is already
// complete.
func skipHandshake(raw net.Conn) (net.Conn, credentials.AuthInfo, error) {
	c, err := Of(raw)
	if err != nil {
		return nil, nil, err
	}
	common := credentials.CommonAuthInfo{SecurityLevel: credentials.PrivacyAndIntegrity}
	return c, AuthInfo{CommonAuthInfo: common, Conn: c}, nil
}

// FromContext returns the identity of the caller of a gRPC handler, verified against the current view. The
// server must use ServerCredentials. FromContext returns Unauthenticated if the call did not arrive through
// the mesh port, and Denied or Unauthenticated if the caller is no longer admitted. For a protocol with the
// Nobody policy, both Node and Admin are nil.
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

// ServerCredentials returns the credentials for a grpc.Server that serves a Port's listeners, whose
// connections have already completed the TLS handshake.
func ServerCredentials() credentials.TransportCredentials { return serverCredentials{} }

type serverCredentials struct{}

func (serverCredentials) ServerHandshake(raw net.Conn) (net.Conn, credentials.AuthInfo, error) {
	return skipHandshake(raw)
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

// DialOptions returns options that make a grpc.ClientConn connect to a node's mesh port through Dial, which
// also finds a node that has moved. The target must be "passthrough:///host:port".
func (d *Dialer) DialOptions(proto, node string) []grpc.DialOption {
	return []grpc.DialOption{
		grpc.WithTransportCredentials(dialed{}),
		grpc.WithContextDialer(func(ctx context.Context, addr string) (net.Conn, error) {
			c, err := d.Dial(ctx, proto, node, addr)
			if err != nil {
				return nil, err // avoid wrapping a nil *Conn in a non-nil interface
			}
			return c, nil
		}),
	}
}

// DialOptions returns options that make a grpc.ClientConn use only this connection and never redial. This
// lets the caller bind a signature to the connection before the first call. Any "passthrough:///…" target
// works.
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

// dialed implements gRPC client credentials for connections from Dialer.DialOptions and Conn.DialOptions,
// which have already completed the TLS handshake.
type dialed struct{}

func (dialed) ClientHandshake(
	_ context.Context, _ string, raw net.Conn,
) (net.Conn, credentials.AuthInfo, error) {
	return skipHandshake(raw)
}

func (dialed) ServerHandshake(net.Conn) (net.Conn, credentials.AuthInfo, error) {
	return nil, nil, fault.New(fault.Internal, "a server cannot use client credentials")
}

func (dialed) Info() credentials.ProtocolInfo            { return protocolInfo() }
func (d dialed) Clone() credentials.TransportCredentials { return d }
func (dialed) OverrideServerName(string) error           { return nil }
