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
	"github.com/iapmesh/iapmesh/internal/diag/legacy"
	"github.com/iapmesh/iapmesh/internal/fallback"
	"github.com/iapmesh/iapmesh/internal/fault"
)

// MaxAnswer bounds an answer of the API. The largest ones list every node that has ever joined.
const MaxAnswer = 512 << 20

const (
	maxMessage     = 64 << 20 // a whole configuration with its manifest
	connectTimeout = 3 * time.Second
	retryEvery     = 200 * time.Millisecond
)

// Func is one call, unary or a stream that it reads to its end. It may be called again, on another node,
// after it returned an error of code Unavailable; opts go into the call.
type Func func(ctx context.Context, conn grpc.ClientConnInterface, opts ...grpc.CallOption) error

// Client calls the mesh of a profile. Its methods may be called concurrently.
type Client struct {
	// Patience is how long Call looks for a node that answers; a stream that breaks off starts it anew. The
	// context's deadline holds, too. Default 10 s.
	Patience time.Duration
	// Waiting, if set, is told what the last node said before Call tries again.
	Waiting func(error)
	// Revoked, if set, is told when the mesh trusts other control nodes no more than the profile says, or is in
	// another epoch: to be kept there.
	Revoked func(*Revoked)
	// ControlNodes, if set, is told when the leader names other control nodes than the profile has learned: to
	// be kept there.
	ControlNodes func(addresses []string)
	// WithoutLeader, if set, is told that a node which knows no leader has answered Call: its state may be old.
	WithoutLeader func()
	// Changed, if set, is told when a Call has changed the mesh, or has failed with an unknown outcome.
	Changed func(Change)

	profile *Profile
	cert    *tls.Certificate
	bundle  peer.Bundle
	heard   atomic.Int64 // when a stream last brought something, in nanoseconds

	mu      sync.Mutex
	revoked *Revoked
	learned []string // addresses of control nodes, as the leader last named them; nil: it has not
	working []string // those of the profile's Learned that have answered
	conns   map[target]*grpc.ClientConn
	retired []*grpc.ClientConn // made before a revocation: their calls go on, and they get no new ones
	leader  string             // address, as last heard
}

// target is whom a connection leads to. An empty node means whichever control node answers at the address.
type target struct{ node, address string }

// anyNode is a target's node where whichever node of the mesh answers will do. No node has such an id.
const anyNode = "*"

// Dial prepares a client; it connects with the first call. A profile whose certificate has expired is
// Unauthenticated.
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
			p.Name, leaf.NotAfter.UTC().Format(time.RFC3339))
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

// credentials verify that a control node answers or, where a node is named, that one. c.mu is held.
func (c *Client) credentials(node string) credentials.TransportCredentials {
	bundle := c.bundle
	if bundle.AnyNode = node == anyNode; !bundle.AnyNode {
		bundle.Node = node
	}
	if c.revoked != nil {
		bundle.Revoked = c.revoked.Nodes
	}
	config := bundle.ClientTLS(c.cert)
	config.NextProtos = []string{peer.ProtoAdmin}
	return alertCredentials{credentials.NewTLS(markUntrustedServers(config))}
}

// untrustedError reports a server that cannot prove to be a control node of the profile's mesh, or the node
// that was meant. Nothing was sent to it.
type untrustedError struct{ cause error }

func (e untrustedError) Error() string { return "the server is not trusted: " + e.cause.Error() }

// GRPCStatus carries the code through gRPC, which reduces any other handshake error to its text.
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

// Close ends all connections.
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

// retire makes later calls connect anew. c.mu is held.
func (c *Client) retire() {
	c.retired = slices.AppendSeq(c.retired, maps.Values(c.conns))
	clear(c.conns)
}

// Call makes one call of the leader: it follows whom others name, and tries every control node of the
// profile, until one gives an answer that is not Unavailable. The error carries a kind.
//
// All attempts of a change carry the same request ID, so the leader applies it once. If a change fails but
// may have been applied, [OutcomeUnknown] reports that.
func (c *Client) Call(ctx context.Context, f Func) error {
	made := &attempts{}
	err := c.search(context.WithValue(ctx, attemptsKey{}, made), made, f)
	return made.settle(err, c.Changed)
}

func (c *Client) search(ctx context.Context, made *attempts, f Func) error {
	patience := c.Patience
	fallback.Positive(&patience, 10*time.Second)
	started := time.Now()
	var last error // of a call that ctx has not cut off: it says more than that time ran out
	// The node that gave last, if it has answered and knows no leader. It says why, and others that cannot be
	// reached do not.
	var explainedBy string
	err := leaderclient.Search[string]{
		Candidates: c.candidates, Pause: retryEvery,
		Ask: func(ctx context.Context, address string) (leader []string, err error) {
			if made.tooLate() {
				return nil, last
			}
			answer, err := c.try(ctx, target{address: address}, f)
			if err == nil {
				c.lead(address)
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
				if last, explainedBy = err, ""; explains {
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
				return fault.Wrap(fault.Unauthenticated, last) // that does not pass with time
			}
			if heard := time.Unix(0, c.heard.Load()); heard.After(started) {
				started = heard
			}
			if time.Since(started) > patience || made.tooLate() {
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

// CallNode makes one call, once, of the node with that id at a mesh address, whatever its role. The id comes
// from a control node or a snapshot, never from the node itself. With an empty id any control node may
// answer.
func (c *Client) CallNode(ctx context.Context, node, address string, f Func) error {
	_, err := c.try(ctx, target{node, address}, f)
	return err
}

// CallAnyNode is CallNode of whichever node of the mesh answers, also one whose certificate somebody has
// stolen. It is for a signed denial alone: that holds no secret, proves itself to whoever hears of it, and
// nothing that comes back is believed.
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

// try makes the call once. The trailer is empty if the node did not answer.
func (c *Client) try(ctx context.Context, to target, f Func) (trailer metadata.MD, err error) {
	if err := c.profile.checkSession(c.cert.Leaf, c.bundle.Clock()); err != nil {
		return nil, err
	}

	conn, err := c.conn(to)
	if err != nil {
		return nil, err
	}
	err = f(ctx, conn, grpc.Trailer(&trailer))
	if to.node == "" { // only a control node is asked whom to trust
		c.learn(to.address, trailer)
	}
	if err == nil {
		return trailer, nil
	}
	if s, ok := status.FromError(err); ok && ctx.Err() != nil &&
		(s.Code() == codes.DeadlineExceeded || s.Code() == codes.Canceled) {
		return trailer, fault.New(fault.Unavailable, "%s: timed out waiting for a response", to.address)
	}
	err = legacy.Error(fault.FromStatus(err))
	if s := c.profile.Session; s != nil && fault.Is(err, fault.Unauthenticated) && !SessionEnded(err) {
		return trailer, s.ended(err)
	}
	return trailer, fault.New(fault.KindOf(err), "%w", plainError{err})
}

// plainError is an error of gRPC's transport without what gRPC puts around it.
type plainError struct{ err error }

func (e plainError) Unwrap() error { return e.err }

func (e plainError) Error() string {
	text := e.err.Error()
	quoted, ok := strings.CutPrefix(text, "connection error: desc = ")
	if inner, err := strconv.Unquote(quoted); ok && err == nil {
		text = inner
	}
	for _, around := range []string{"transport: Error while dialing: ",
		"transport: authentication handshake failed: ", "tls: "} {
		text = strings.TrimPrefix(text, around)
	}
	return text
}

func (c *Client) lead(address string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.leader = address
}

// upgradeResponse gives the responses of older nodes the structured fields that callers rely on.
func upgradeResponse(
	ctx context.Context, method string, req, resp any, conn *grpc.ClientConn, invoke grpc.UnaryInvoker,
	opts ...grpc.CallOption,
) error {
	err := invoke(ctx, method, req, resp, conn, opts...)
	if err == nil {
		legacy.Response(resp)
	}
	return err
}

func (c *Client) conn(to target) (*grpc.ClientConn, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if conn := c.conns[to]; conn != nil {
		return conn, nil
	}
	conn, err := grpc.NewClient("passthrough:///"+to.address,
		grpc.WithTransportCredentials(c.credentials(to.node)),
		grpc.WithChainUnaryInterceptor(upgradeResponse, trackChange),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(MaxAnswer), grpc.MaxCallSendMsgSize(maxMessage)),
		grpc.WithConnectParams(grpc.ConnectParams{
			Backoff: backoff.Config{BaseDelay: 100 * time.Millisecond, Multiplier: 1.6,
				MaxDelay: time.Second},
			MinConnectTimeout: connectTimeout,
		}),
		grpc.WithKeepaliveParams(keepalive.ClientParameters{Time: 15 * time.Second, Timeout: 5 * time.Second}),
		grpc.WithStreamInterceptor(c.listen),
		grpc.WithDisableServiceConfig(),
	)
	if err != nil {
		return nil, fault.New(fault.Invalid, "dial %s: %w", to.address, err)
	}
	c.conns[to] = conn
	return conn, nil
}

// listen notes when a stream brings something, so that one that breaks off later is begun anew.
func (c *Client) listen(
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
