package profile

import (
	"context"
	"crypto/tls"
	"errors"
	"maps"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/iapmesh/iapmesh/cluster/leaderclient"
	"github.com/iapmesh/iapmesh/cluster/peer"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/fallback"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
)

// MaxAnswer is the maximum size of an API response, in bytes. The largest responses list every node that has
// ever joined.
const MaxAnswer = 512 << 20

const (
	maxMessage     = 64 << 20 // fits a complete configuration and its manifest
	connectTimeout = 3 * time.Second
	retryEvery     = 200 * time.Millisecond
)

// Func performs one RPC. If the RPC is a stream, Func reads it to the end. It must pass opts to the RPC.
// After returning an Unavailable error, it may be called again with a connection to another node.
type Func func(ctx context.Context, conn grpc.ClientConnInterface, opts ...grpc.CallOption) error

// Client calls the API of a profile's mesh. It is safe for concurrent use.
type Client struct {
	// Patience is how long Call keeps looking for a node that responds. The timeout restarts whenever a stream
	// receives a message. The context's deadline also applies. The default is 10s.
	Patience time.Duration
	// Waiting, if set, is called with the last error before Call retries.
	Waiting func(error)
	// Revoked, if set, is called when the set of revoked control nodes or the mesh's epoch differs from the
	// profile, so that the caller can save it.
	Revoked func(*Revoked)
	// ControlNodes, if set, is called when the leader reports control node addresses that differ from the
	// profile, so that the caller can save them.
	ControlNodes func(addresses []string)
	// WithoutLeader, if set, is called when the response to Call came from a node that has no leader, and may
	// therefore be stale.
	WithoutLeader func()
	// Changed, if set, is called when a Call has changed the mesh, or has failed with an unknown outcome.
	Changed func(Change)

	profile *Profile
	cert    *tls.Certificate
	bundle  peer.Bundle
	heard   atomic.Int64 // when a stream last received a message, in Unix nanoseconds

	mu      sync.Mutex
	revoked *Revoked
	learned []string // control node addresses last reported by the leader, or nil
	working []string // addresses in profile.Learned that have responded
	conns   map[target]*grpc.ClientConn
	retired []*grpc.ClientConn // opened before a revocation; used only by calls in progress
	leader  string             // last known address of the leader
}

// target identifies the peer of a connection. An empty node accepts any control node at the address.
type target struct{ node, address string }

// anyNode is the value of target.node that accepts any node of the mesh. It is not a valid node ID.
const anyNode = "*"

// Dial returns a client that connects on its first call. It returns an Unauthenticated error if the profile's
// certificate has expired.
func (p *Profile) Dial() (*Client, error) {
	cert, err := p.Credential()
	if err != nil {
		return nil, err
	}

	clock := p.Clock
	fallback.Clock(&clock)
	if err := p.checkSession(cert.Leaf, clock()); err != nil {
		return nil, err
	}
	if leaf := cert.Leaf; leaf != nil && clock().After(leaf.NotAfter) {
		return nil, fault.New(fault.Unauthenticated, "the certificate of administrator %s expired at %s",
			p.Name, phrase.Time(leaf.NotAfter))
	}

	roots, err := p.RootPool()
	if err != nil {
		return nil, err
	}
	if len(p.ControlNodes) == 0 {
		return nil, fault.New(fault.Invalid, "profile of %s: control_nodes is empty: add the address of a "+
			"control node", p.Name)
	}

	bundle := peer.Bundle{Roots: roots, TrustDomain: p.TrustDomain, Clock: clock}
	return &Client{profile: p, cert: cert, bundle: bundle, revoked: p.Revoked,
		conns: map[target]*grpc.ClientConn{}}, nil
}

// credentials returns transport credentials that verify that the server is the given node, or any control
// node if node is empty. c.mu must be held.
func (c *Client) credentials(node string) credentials.TransportCredentials {
	bundle := c.bundle
	if bundle.AnyNode = node == anyNode; !bundle.AnyNode {
		bundle.Node = node
	}
	if c.revoked != nil && !bundle.AnyNode {
		bundle.Revoked = c.revoked.Nodes
	}
	config := bundle.ClientTLS(c.cert)
	config.NextProtos = []string{peer.ProtoClient, peer.ProtoAdmin}
	return alertCredentials{credentials.NewTLS(markUntrustedServers(config))}
}

// untrustedError indicates that a server failed to authenticate as the requested node or as a control node of
// the profile's mesh. No request was sent to the server.
type untrustedError struct{ cause error }

func (e untrustedError) Error() string { return "the server is not trusted: " + e.cause.Error() }

// GRPCStatus returns a status with the code diag.ErrorServerNotTrusted. Without this method, gRPC would keep
// only the text of the handshake error.
func (e untrustedError) GRPCStatus() *status.Status {
	return fault.Status(codes.Unavailable, fault.WithCode(errors.New(e.Error()), diag.ErrorServerNotTrusted))
}

func markUntrustedServers(c *tls.Config) *tls.Config {
	verify := c.VerifyConnection
	c.VerifyConnection = func(cs tls.ConnectionState) error {
		if err := verify(cs); err != nil {
			return untrustedError{err}
		}
		return nil
	}
	return c
}

// Close closes all connections.
func (c *Client) Close() error {
	c.mu.Lock()
	defer c.mu.Unlock()
	var errs []error
	c.retire()
	for _, conn := range c.retired {
		errs = append(errs, conn.Close())
	}
	c.retired = nil
	return errors.Join(errs...)
}

// retire forces later calls to open new connections. c.mu must be held.
func (c *Client) retire() {
	c.retired = slices.AppendSeq(c.retired, maps.Values(c.conns))
	clear(c.conns)
}

// Call runs f against the leader. It follows leader hints and tries every control node in the profile, until
// one returns a result other than Unavailable. A returned error has a fault kind.
//
// All attempts of a change carry the same request ID, so the leader applies it once. If a change fails but
// may have been applied, [OutcomeUnknown] returns true for the error.
func (c *Client) Call(ctx context.Context, f Func) error {
	history := &attempts{}
	err := c.search(context.WithValue(ctx, attemptsKey{}, history), history, f)
	return history.settle(err, c.Changed)
}

func (c *Client) search(ctx context.Context, history *attempts, f Func) error {
	timeout := c.Patience
	fallback.Positive(&timeout, 10*time.Second)
	started := time.Now()
	var last error // prefer an RPC's own error to a less informative timeout
	// explainedBy is the address of the node whose error is stored in last, if that node reported that it has
	// no leader. This error explains the outage, so connection errors from other nodes must not replace it.
	var explainedBy string

	err := leaderclient.Search[string]{
		Candidates: c.candidates, Pause: retryEvery,
		Ask: func(ctx context.Context, address string) (leader []string, err error) {
			if history.tooLate() {
				return nil, last
			}
			answer, err := c.try(ctx, target{address: address}, f)
			if err == nil {
				c.setLeader(address)
				if c.WithoutLeader != nil && len(answer.Get(peer.NoLeaderTrailer)) > 0 {
					c.WithoutLeader()
				}
			}

			if !fault.Is(err, fault.Unavailable) {
				return nil, err
			}
			err = fault.New(fault.Unavailable, "%s: %w", address, err)

			_, named := leaderclient.LeaderFrom(answer)
			explains := len(answer) > 0 && named == ""
			if last == nil || ctx.Err() == nil && (explains || explainedBy == "" || explainedBy == address) {
				last, explainedBy = err, ""
				if explains {
					explainedBy = address
				}
			}

			if named != "" {
				leader = []string{named}
			}
			return leader, err
		},
		Failed: func(errs []error) error {
			if err := c.profile.unknownSession(errs); err != nil {
				return err
			}

			isOther := func(err error) bool { return fault.CodeOf(err) != diag.ErrorServerNotTrusted }
			if !slices.ContainsFunc(errs, isOther) {
				return fault.Wrap(fault.Unauthenticated, last) // retrying will not help
			}

			if lastHeard := time.Unix(0, c.heard.Load()); lastHeard.After(started) {
				started = lastHeard
			}
			if time.Since(started) > timeout || history.tooLate() {
				return last
			}

			if c.Waiting != nil && ctx.Err() == nil {
				c.Waiting(last)
			}
			return nil
		},
	}.Run(ctx)

	if fault.Is(err, fault.Unavailable) && last != nil {
		return last
	}
	return err
}

// CallNode runs f once, without retries, against the node with the given ID and mesh address. The node may
// have any role. The ID must come from a control node or a snapshot, never from the node itself. An empty ID
// accepts any control node.
func (c *Client) CallNode(ctx context.Context, node, address string, f Func) error {
	_, err := c.try(ctx, target{node, address}, f)
	return err
}

// CallAnyNode is like CallNode, but accepts any node of the mesh, even one whose certificate was stolen, or
// that was removed but still serves users. Use it only to deliver a signed denial, which contains no secrets
// and can be verified by any recipient. The response must not be trusted.
func (c *Client) CallAnyNode(ctx context.Context, address string, f Func) error {
	_, err := c.try(ctx, target{anyNode, address}, f)
	return err
}

func (c *Client) candidates() []string {
	c.mu.Lock()
	defer c.mu.Unlock()
	var out []string
	if c.leader != "" {
		out = append(out, c.leader)
	}
	known := c.profile.ControlNodes
	if c.learned != nil {
		known = c.profile.controlNodesWith(c.learned)
	}
	for _, address := range known {
		if !slices.Contains(out, address) {
			out = append(out, address)
		}
	}
	return out
}

// try runs f once. The returned trailer is empty if the node did not respond.
func (c *Client) try(ctx context.Context, to target, f Func) (trailer metadata.MD, err error) {
	if err := c.profile.checkSession(c.cert.Leaf, c.bundle.Clock()); err != nil {
		return nil, err
	}

	conn, err := c.conn(to)
	if err != nil {
		return nil, err
	}
	err = f(ctx, conn, grpc.Trailer(&trailer))
	if to.node == "" { // accept trust updates only from a control node
		c.learn(to.address, trailer)
	}

	if err == nil {
		return trailer, nil
	}
	if s, ok := status.FromError(err); ok && ctx.Err() != nil &&
		(s.Code() == codes.DeadlineExceeded || s.Code() == codes.Canceled) {
		return trailer, fault.New(fault.Unavailable, "%s: timed out waiting for a response", to.address)
	}

	err = fault.FromStatus(err)
	if s := c.profile.Session; s != nil && fault.Is(err, fault.Unauthenticated) && !SessionEnded(err) {
		return trailer, s.ended(err)
	}
	return trailer, fault.New(fault.KindOf(err), "%w", plainError{err})
}

// plainError strips gRPC's prefixes from the message of a transport error.
type plainError struct{ err error }

func (e plainError) Unwrap() error { return e.err }

func (e plainError) Error() string {
	text := e.err.Error()
	quoted, ok := strings.CutPrefix(text, "connection error: desc = ")
	if inner, err := strconv.Unquote(quoted); ok && err == nil {
		text = inner
	}
	for _, prefix := range []string{"transport: Error while dialing: ",
		"transport: authentication handshake failed: ", "tls: "} {
		text = strings.TrimPrefix(text, prefix)
	}
	return text
}

func (c *Client) setLeader(address string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.leader = address
}

func (c *Client) conn(to target) (*grpc.ClientConn, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if conn := c.conns[to]; conn != nil {
		return conn, nil
	}

	floor := &floorCheck{address: to.address}
	conn, err := grpc.NewClient("passthrough:///"+to.address,
		grpc.WithTransportCredentials(c.credentials(to.node)),
		grpc.WithPerRPCCredentials(floor),
		grpc.WithUnaryInterceptor(trackChange),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(MaxAnswer), grpc.MaxCallSendMsgSize(maxMessage)),
		grpc.WithConnectParams(grpc.ConnectParams{
			Backoff: backoff.Config{BaseDelay: 100 * time.Millisecond, Multiplier: 1.6,
				MaxDelay: time.Second},
			MinConnectTimeout: connectTimeout,
		}),
		grpc.WithKeepaliveParams(keepalive.ClientParameters{Time: 15 * time.Second, Timeout: 5 * time.Second}),
		grpc.WithStreamInterceptor(c.interceptStream),
		grpc.WithDisableServiceConfig(),
	)
	if err != nil {
		return nil, fault.New(fault.Invalid, "dial %s: %w", to.address, err)
	}

	floor.conn, c.conns[to] = conn, conn
	return conn, nil
}

// interceptStream is a stream interceptor that records when a stream last received a message. Call measures
// its Patience from that time, so it retries even a long-running stream that breaks.
func (c *Client) interceptStream(
	ctx context.Context, desc *grpc.StreamDesc, conn *grpc.ClientConn, method string, streamer grpc.Streamer,
	opts ...grpc.CallOption,
) (grpc.ClientStream, error) {
	s, err := streamer(ctx, desc, conn, method, opts...)
	if err != nil {
		return nil, err
	}
	return &heardStream{ClientStream: trackStream(ctx, method, s), heard: &c.heard}, nil
}

type heardStream struct {
	grpc.ClientStream
	heard *atomic.Int64
}

func (s *heardStream) RecvMsg(m any) error {
	err := s.ClientStream.RecvMsg(m)
	if err == nil {
		s.heard.Store(time.Now().UnixNano())
	}
	return err
}
