// Package client is for Go programs that work with a mesh.
//
// An application behind the mesh learns who calls it from a [Verifier]. It needs no credentials:
//
//	verifier, err := client.NewVerifier(client.VerifierConfig{...})
//	handler = verifier.Middleware(handler) // in handler: client.IdentityFrom(r.Context())
//
// A program that manages the mesh calls [Dial] with the profile of an administrator:
//
//	mesh, err := client.Dial("default")
//	status, err := mesh.Status(ctx)
//
// The package leaves the messages and services of the API to proto/iapmesh/v1. It imports no part of a
// server, so a program does not depend on Raft or etcd.
package client

import (
	"context"
	"crypto/x509"
	"fmt"
	"slices"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/diag/legacy"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/profile"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// patience covers the election of a new leader.
const patience = time.Minute

// leaderGrace is how long a distant leader has to answer after a partitioned node has sent a partial status.
const leaderGrace = 2 * time.Second

// Client calls the API of a mesh as an administrator. It is safe for concurrent use.
//
// It finds the leader among the control nodes. If none answers, a call tries again until its context ends,
// for a minute at most. A change whose response was lost is sent again with the same request ID, so the
// leader applies it once and reports success, even after a failover. Leaders of 0.6 and earlier ignore the
// ID, and may refuse or repeat the change. Before you treat a change as failed, check [OutcomeUnknown].
//
// The errors of Dial, DialJSON and all calls have a gRPC code: see [status.Code]. It is Unimplemented if the
// mesh is too old for a call, and Canceled or DeadlineExceeded if the call's context has ended.
type Client struct {
	profile *profile.Profile
	expires time.Time
	nodes   *profile.Client
}

// Dial returns a client for a profile: a name or a path, as for `iapmesh --profile`. If it is empty, the
// profile is that of IAPMESH_PROFILE, or else "default". The client connects with its first call.
//
// Like the command line, the client saves in the file which control nodes have moved or were revoked. It
// reads the file only once: dial again after `iapmesh renew admin`.
//
// The code of an error is NotFound if there is no such profile, and Unauthenticated if it has expired.
func Dial(nameOrPath string) (*Client, error) {
	p, err := profile.Load(nameOrPath)
	if err != nil {
		return nil, withCode(err)
	}
	c, err := dial(p)
	if err != nil {
		return nil, err
	}
	// What cannot be saved is learned again by the next client.
	c.nodes.Revoked = func(r *profile.Revoked) { _ = p.KeepRevoked(nameOrPath, r) }
	c.nodes.ControlNodes = func(addresses []string) { _ = p.KeepControlNodes(nameOrPath, addresses) }
	return c, nil
}

// DialJSON is [Dial] for the content of a profile, such as a secret store gives it. It saves nothing.
func DialJSON(content []byte) (*Client, error) {
	p, err := profile.Parse(content)
	if err != nil {
		return nil, withCode(fmt.Errorf("profile: %w", err))
	}
	return dial(p)
}

func dial(p *profile.Profile) (*Client, error) {
	cert, err := p.Credential()
	if err != nil {
		return nil, withCode(err)
	}
	nodes, err := p.Dial()
	if err != nil {
		return nil, withCode(err)
	}
	nodes.Patience = patience
	return &Client{profile: p, expires: cert.Leaf.NotAfter, nodes: nodes}, nil
}

// Close ends the client's connections. Do not use the client afterwards.
func (c *Client) Close() error { return c.nodes.Close() }

// Status returns the status of the mesh from the leader. Like any call, it waits for a leader and fails
// without one. To get an answer even then, use [Client.StatusFromAnyNode].
func (c *Client) Status(ctx context.Context) (*iapmeshv1.Status, error) {
	resp, err := iapmeshv1.NewClusterServiceClient(c.Conn()).GetStatus(ctx, &iapmeshv1.GetStatusRequest{})
	return legacy.Status(resp.GetStatus()), err
}

// StatusFromAnyNode is like [Client.Status], but also works through followers, such as behind a load
// balancer, and without a quorum.
//
// If no control node reaches a leader, it returns within a few seconds with what one of them knows, and no
// error. Such a status has WithoutLeader set, may be stale, and does not say which nodes are live. Control
// nodes of 0.5 and earlier answer only as the leader.
func (c *Client) StatusFromAnyNode(ctx context.Context) (*iapmeshv1.Status, error) {
	got, err := c.nodes.Status(ctx, &iapmeshv1.GetStatusRequest{}, leaderGrace)
	if got != nil {
		return legacy.Status(got), nil
	}
	return nil, withCallCode(ctx, err)
}

// Conn is the connection for the generated clients of the leader's services, such as
// [iapmeshv1.NewConfigServiceClient]. A stream stays with the node that led when it was opened: open it again
// if it ends with Unavailable. The services of aggregators, such as AuditService, cannot be reached by it.
func (c *Client) Conn() grpc.ClientConnInterface { return leaderConn{c.nodes} }

// Admin returns the name of the profile's administrator, and when their certificate expires.
func (c *Client) Admin() (name string, expires time.Time) { return c.profile.Name, c.expires }

// ShortLived reports whether the profile is from `iapmesh admin login`. Such a profile cannot be renewed. When
// its session ends, calls fail with Unauthenticated and the command that signs in again.
func (c *Client) ShortLived() bool { return c.profile.Session != nil }

// CA returns the mesh's CA that issued the administrator's certificate. A new provisioning key pins it,
// unless a restore has lost this CA: then pin the active CA from InternalKeyService.ListAuthorities.
func (c *Client) CA() (*x509.Certificate, error) { return c.profile.OwnRoot() }

// leaderConn sends each call to the leader.
type leaderConn struct{ nodes *profile.Client }

func (l leaderConn) Invoke(ctx context.Context, method string, req, resp any, opts ...grpc.CallOption) error {
	return l.call(ctx, func(ctx context.Context, conn grpc.ClientConnInterface, own ...grpc.CallOption) error {
		return conn.Invoke(ctx, method, req, resp, slices.Concat(opts, own)...)
	})
}

// call runs f at the leader. Its error keeps the codes of gRPC for which internal/fault has no kind.
func (l leaderConn) call(ctx context.Context, f profile.Func) error {
	var last error
	err := l.nodes.Call(ctx,
		func(ctx context.Context, conn grpc.ClientConnInterface, own ...grpc.CallOption) error {
			last = f(ctx, conn, own...)
			return last
		})
	if status.Code(last) == codes.Unimplemented {
		return codedError{err, codes.Unimplemented}
	}
	return withCallCode(ctx, err)
}

// withCallCode is withCode for the error of a call, whose context may have ended.
func withCallCode(ctx context.Context, err error) error {
	if fault.Is(err, fault.Unavailable) && ctx.Err() != nil {
		return codedError{err, status.FromContextError(ctx.Err()).Code()}
	}
	return withCode(err)
}

func (l leaderConn) NewStream(
	ctx context.Context, desc *grpc.StreamDesc, method string, opts ...grpc.CallOption,
) (grpc.ClientStream, error) {
	// A follower refuses a stream only when the caller reads it, so a call finds the leader first.
	var leader grpc.ClientConnInterface
	err := l.call(ctx, func(ctx context.Context, conn grpc.ClientConnInterface, own ...grpc.CallOption) error {
		leader = conn
		_, err := iapmeshv1.NewClusterServiceClient(conn).GetStatus(ctx, &iapmeshv1.GetStatusRequest{}, own...)
		if fault.CodeOf(fault.FromStatus(err)) == diag.ErrorRoleRequired { // editors cannot read the status
			probe := &iapmeshv1.GetResourcesRequest{Kind: "Zone"}
			_, err = iapmeshv1.NewConfigServiceClient(conn).GetResources(ctx, probe, own...)
		}
		return err
	})
	if err != nil {
		return nil, err
	}
	return leader.NewStream(ctx, desc, method, opts...)
}

// codedError shows the kind of an error to programs that cannot import internal/fault.
type codedError struct {
	error
	code codes.Code
}

func (e codedError) Unwrap() error { return e.error }

// GRPCStatus is what [status.Code] looks for.
func (e codedError) GRPCStatus() *status.Status { return fault.Status(e.code, e.error) }

// ErrorInfo is the machine-readable part of an error. docs/diagnostics.md lists the codes.
type ErrorInfo struct {
	Code       string   // such as "not_found" or "no_leader"
	Objects    []string // what the error concerns, such as "route/wiki"
	Incomplete bool     // objects may have been left out, to limit the size of the response
}

// InfoOf returns the code and objects of an error from a [Client], or from a call or stream on [Client.Conn].
// The error may be wrapped. The result is zero if err is nil.
func InfoOf(err error) ErrorInfo { return ErrorInfo(fault.InfoOf(err)) }

// OutcomeUnknown reports whether a unary call on [Client.Conn] may have changed the mesh although it returned
// err, for example because the context ended before the response arrived. Keep any key that you generated for
// the call, and read the current state before you call again: a new call is a new change.
func OutcomeUnknown(err error) bool { return profile.OutcomeUnknown(err) }

func withCode(err error) error {
	if err == nil {
		return nil
	}
	return codedError{err, fault.KindOf(err).Code()}
}
