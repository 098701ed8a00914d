// Package statusrelay answers status requests on control nodes that are not the leader. A follower fetches
// the status from the leader, or builds a partial status from its own view if it cannot reach the leader.
//
// The follower calls the leader under its own identity, so the leader never sees the administrator. The
// follower therefore releases the leader's status only after authorizing the administrator against a view
// that is at least as new as that status. See docs/decisions/0121-any-control-node-answers-status.md.
package statusrelay

import (
	"context"
	"fmt"
	"math"
	"time"

	"google.golang.org/grpc"
	grpcpeer "google.golang.org/grpc/peer"

	"github.com/iapmesh/iapmesh/cluster/peer"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const (
	connectTimeout = 2 * time.Second
	fetchTimeout   = 10 * time.Second // the status of a large mesh can be many megabytes
	catchUpTimeout = 2 * time.Second

	// maxFetches limits concurrent fetches, so that callers cannot use up the connections that the leader
	// allows this node.
	maxFetches = 64
)

// Views is the node's copy of the replicated state.
type Views interface {
	Load() *state.View
	WaitRevision(context.Context, revision.Revision) (*state.View, error)
}

// Conn is a connection to the leader.
type Conn interface {
	grpc.ClientConnInterface
	Close() error
}

// Config configures a Relay. All fields are required.
type Config struct {
	NodeID  string
	Views   Views
	ViewAge func() (age time.Duration, known bool)
	Now     func() time.Time
	// TimeLeft returns a clause that says when max_staleness stops the routes, or "".
	TimeLeft func() string

	// Connect opens a new connection to a node, and returns once the handshake is complete.
	Connect func(ctx context.Context, id, address string) (Conn, error)
	// Authorize returns an error unless the current view lets the caller read the status.
	Authorize func(context.Context) error
	// EngineHealth returns an error if the storage engine is unreachable, in which case the known leader may be
	// long gone.
	EngineHealth func() error
}

// Relay is the follower's side of a status request.
type Relay struct {
	config  Config
	fetches chan struct{}
}

// New returns a Relay.
func New(config Config) *Relay {
	return &Relay{config: config, fetches: make(chan struct{}, maxFetches)}
}

// Status answers a request that this node would otherwise refuse with notLeader. Errors that the caller can
// avoid by asking the leader wrap notLeader, which puts the leader's address in the trailer.
func (r *Relay) Status(
	ctx context.Context, req *iapmeshv1.GetStatusRequest, notLeader *txn.NotLeaderError,
) (*iapmeshv1.Status, error) {
	if !req.GetAnyNode() {
		if serverName(ctx) == keyring.ControlName {
			return nil, fmt.Errorf("%w; to get the status from any control node, set any_node to true", notLeader)
		}
		return nil, notLeader
	}

	out, err := r.bestStatus(ctx, req, notLeader)
	if err != nil {
		return nil, err
	}
	if err := r.config.Authorize(ctx); err != nil {
		return nil, err
	}

	out.AnsweredBy = r.config.NodeID
	return out, nil
}

// bestStatus returns the leader's status once the local view has caught up with it, or else a partial status.
func (r *Relay) bestStatus(
	ctx context.Context, req *iapmeshv1.GetStatusRequest, notLeader *txn.NotLeaderError,
) (*iapmeshv1.Status, error) {
	if err := r.config.EngineHealth(); err != nil {
		return r.partial(req, "this node cannot use etcd: "+err.Error())
	}
	if notLeader.ID == "" {
		return r.partial(req, notLeader.Error())
	}

	out, err := r.fetch(ctx, req, notLeader)
	if err != nil {
		return r.partial(req, fmt.Sprintf("the last known leader, %s, returned no status: %v", notLeader.ID,
			fault.FromStatus(err)))
	}

	ctx, cancel := context.WithTimeout(ctx, catchUpTimeout)
	defer cancel()
	if _, err := r.config.Views.WaitRevision(ctx, state.RevisionOf(out.GetRevision())); err != nil {
		return nil, fmt.Errorf("%w; this node lags too far behind to authorize the request", notLeader)
	}
	return out, nil
}

// fetch requests the status from the leader over a new connection. Unlike a call on an existing connection,
// the handshake quickly distinguishes a vanished leader from one that is slow to build a large status.
func (r *Relay) fetch(
	ctx context.Context, req *iapmeshv1.GetStatusRequest, leader *txn.NotLeaderError,
) (*iapmeshv1.Status, error) {
	select {
	case r.fetches <- struct{}{}:
		defer func() { <-r.fetches }()
	case <-ctx.Done():
		return nil, ctx.Err()
	}

	connecting, cancel := context.WithTimeout(ctx, connectTimeout)
	defer cancel()
	conn, err := r.config.Connect(connecting, leader.ID, leader.Address)
	if err != nil {
		return nil, err
	}
	defer conn.Close()

	ctx, cancel = context.WithTimeout(ctx, fetchTimeout)
	defer cancel()
	resp, err := iapmeshv1.NewClusterServiceClient(conn).GetStatus(ctx, req,
		grpc.MaxCallRecvMsgSize(math.MaxInt32))
	if err == nil && resp.GetStatus() == nil {
		return nil, fault.New(fault.Internal, "the response is empty")
	}
	return resp.GetStatus(), err
}

// serverName returns the name that the caller asked for in its TLS handshake.
func serverName(ctx context.Context) string {
	if p, ok := grpcpeer.FromContext(ctx); ok {
		if info, ok := p.AuthInfo.(peer.AuthInfo); ok {
			return info.Conn.ConnectionState().ServerName
		}
	}
	return ""
}

// Server runs on the leader and serves GetStatus to other control nodes. It never relays, so a request cannot
// loop between nodes that disagree about the leader.
type Server struct {
	iapmeshv1.UnimplementedClusterServiceServer

	Caller func(context.Context) (peer.Info, error)
	// Status returns an error unless this node is the leader.
	Status func(context.Context, *iapmeshv1.GetStatusRequest) (*iapmeshv1.Status, error)
}

// GetStatus implements ClusterService.
func (s Server) GetStatus(
	ctx context.Context, req *iapmeshv1.GetStatusRequest,
) (*iapmeshv1.GetStatusResponse, error) {
	caller, err := s.Caller(ctx)
	if err != nil {
		return nil, err
	}
	if caller.Node == nil || !caller.Node.HasRole(keyring.RoleControl) {
		return nil, fault.New(fault.Denied, "get status: %s is not a control node", caller.Name())
	}

	out, err := s.Status(ctx, req)
	if err != nil {
		return nil, err
	}
	return &iapmeshv1.GetStatusResponse{Status: out}, nil
}
