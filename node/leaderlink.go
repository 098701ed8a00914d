package node

import (
	"context"
	"crypto/ed25519"

	"github.com/iapmesh/iapmesh/cluster/followsource"
	"github.com/iapmesh/iapmesh/cluster/leaderclient"
	"github.com/iapmesh/iapmesh/cluster/peer"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/internal/rpc"
	"github.com/iapmesh/iapmesh/node/membership"
	"github.com/iapmesh/iapmesh/node/signin/session"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// leaderLink is the node's connection to the current leader. It also runs the node's membership, which sends
// reports, renews the certificate and notices if the mesh has removed the node.
type leaderLink struct {
	*local
	parts
	views      *viewSource
	engine     *stateEngine
	client     *leaderclient.Client
	membership *membership.Membership
	sources    *followsource.Selector // chooses the control node from which this node copies the state
}

func newLeaderLink(
	self *local, views *viewSource, dialer *peer.Dialer, engine *stateEngine,
) (l *leaderLink, err error) {
	l = &leaderLink{local: self, views: views, engine: engine}
	l.client = l.newClient(dialer)
	l.client.Nodes = l.followerCount

	config := membership.Config{ // connectCallbacks sets Describe, UploadLog and Leads
		Identity: l.id, Presented: l.cert, Dialer: dialer, Leader: l.client, Source: views.Source,
		Freshness: views.freshness, Via: l.via, JoinAddresses: l.config.joinAddresses(), NetDial: l.env.NetDial,
		Logger: l.logger, Quiet: l.quiet, Now: l.env.Now, Ending: l.stop.fail, Adopted: views.adopted,
	}
	if engine.raft != nil {
		config.Votes = engine.raft.Started
	}
	if l.membership, err = membership.New(config); err != nil {
		return nil, err
	}
	l.sources = &followsource.Selector{MeshID: l.id.MeshID, Sources: l.membership, Nodes: l.followerCount,
		Home: l.controlNodesInRegion}

	l.addTask(stageBackground, "membership", l.membership.Run)
	return l, nil
}

// controlNodesInRegion returns the IDs of the control nodes in this node's region.
func (l *leaderLink) controlNodesInRegion() (ids []string) {
	for _, n := range l.controlNodes() {
		if n.Region == l.config.Region {
			ids = append(ids, n.NodeID)
		}
	}
	return ids
}

// newClient returns a leader client with its own connections, which are closed when the node stops.
func (l *leaderLink) newClient(dialer *peer.Dialer) *leaderclient.Client {
	client := &leaderclient.Client{Dialer: dialer, Leader: l.engine.reader.Leader, ControlNodes: l.controlNodes}
	l.stop.onClose(client.Close)
	return client
}

// controlNodes returns the view's control nodes, plus the saved ones if the view has fewer than two.
func (l *leaderLink) controlNodes() []leaderclient.ControlNode {
	var nodes []leaderclient.ControlNode
	if v := l.views.Load(); v != nil {
		nodes = leaderclient.ControlNodes(v.Keyring)
	}
	if len(nodes) < 2 {
		nodes = append(nodes, l.id.ControlNodes()...)
	}
	return nodes
}

// followerCount estimates how many nodes would search for a new leader concurrently. It returns zero on
// control nodes, which must find the leader first because the freshness of every view depends on them.
func (l *leaderLink) followerCount() int {
	v := l.views.Load()
	if v == nil || l.engine.store != nil {
		return 0
	}
	return v.Keyring.CountTrusted()
}

// isDuplicate reports whether another process is already running as this node.
func (l *leaderLink) isDuplicate() bool { return l.membership.Duplicate() != nil }

func (l *leaderLink) calls() leaderCalls { return leaderCalls{l.client, l.membership.Duplicate} }

// leaderCalls adapts the leader's RPCs to the interfaces of the session, login and outbox packages.
type leaderCalls struct {
	link      *leaderclient.Client
	duplicate func() error // returns an error if another process is running as this node
}

var _ session.Announcer = leaderCalls{}

// AnnounceSigningKey implements session.Announcer.
func (n leaderCalls) AnnounceSigningKey(
	ctx context.Context, kid string, pub ed25519.PublicKey, proof []byte,
) (at revision.Revision, err error) {
	// Refuse if another process is running as this node, because that process would lack the new signing key.
	if err := n.duplicate(); err != nil {
		return at, fault.New(fault.Unavailable, "announce a session key: %w", err)
	}
	resp, err := n.link.Mesh("announce a session key").AnnounceSigningKey(ctx,
		&iapmeshv1.AnnounceSigningKeyRequest{Kid: kid, PublicKey: pub, Proof: proof})
	return state.RevisionOf(resp.GetRevision()), err
}

// EndSession revokes a session when its user signs out. The token is empty if the browser no longer has it.
func (n leaderCalls) EndSession(ctx context.Context, sessionID, subject, token string) error {
	_, err := n.link.Mesh("end a session").EndSession(ctx,
		&iapmeshv1.EndSessionRequest{SessionId: sessionID, Subject: subject, Token: token})
	return err
}

// KeepSignIn stores a sign-in at the leader.
func (n leaderCalls) KeepSignIn(ctx context.Context, in *iapmeshv1.SignIn) error {
	_, err := n.link.Mesh("keep a sign-in").KeepSignIn(ctx, &iapmeshv1.KeepSignInRequest{SignIn: in})
	return err
}

// ServeProvider forwards an identity provider's request to the leader.
func (n leaderCalls) ServeProvider(
	ctx context.Context, req *iapmeshv1.ServeProviderRequest,
) (*iapmeshv1.ServeProviderResponse, error) {
	return n.link.Mesh("answer an identity provider").ServeProvider(ctx, req)
}

// RenewSession asks the leader whether a sign-in is still valid.
func (n leaderCalls) RenewSession(
	ctx context.Context, sessionID, host, secret string,
) (*iapmeshv1.RenewSessionResponse, error) {
	return n.link.Mesh("renew a session").RenewSession(rpc.WithIdempotent(ctx),
		&iapmeshv1.RenewSessionRequest{SessionId: sessionID, Secret: secret, Host: host, KnowsOpenOnly: true})
}

// RenewOpen asks the leader whether the sign-in behind a long-running request is still valid.
func (n leaderCalls) RenewOpen(
	ctx context.Context, sessionID, host string,
) (*iapmeshv1.RenewSessionResponse, error) {
	return n.link.Mesh("renew the session of a call").RenewSession(rpc.WithIdempotent(ctx),
		&iapmeshv1.RenewSessionRequest{SessionId: sessionID, Host: host, ForOpenCall: true})
}

// RenewUndelivered asks the leader about a sign-in that may still be in another proxy's outbox.
func (n leaderCalls) RenewUndelivered(
	ctx context.Context, req *iapmeshv1.RenewSessionRequest,
) (*iapmeshv1.RenewSessionResponse, error) {
	return n.link.Mesh("renew a session").RenewSession(rpc.WithIdempotent(ctx), req)
}

// ListConsents asks the leader for the MCP clients that a user has authorized.
func (n leaderCalls) ListConsents(
	ctx context.Context, req *iapmeshv1.ListConsentsRequest,
) (*iapmeshv1.ListConsentsResponse, error) {
	return iapmeshv1.NewConsentServiceClient(rpc.Conn(n.link.CallConn)).ListConsents(ctx, req)
}

// EndConsent asks the leader to disconnect an MCP client.
func (n leaderCalls) EndConsent(ctx context.Context, req *iapmeshv1.EndConsentRequest) error {
	_, err := iapmeshv1.NewConsentServiceClient(rpc.Conn(n.link.CallConn)).EndConsent(ctx, req)
	return err
}

// UseGrant asks the leader to rotate an MCP client's grant.
func (n leaderCalls) UseGrant(
	ctx context.Context, req *iapmeshv1.UseGrantRequest,
) (*iapmeshv1.UseGrantResponse, error) {
	// Retries are safe: req.Attempt identifies a repeated code, and a refresh token has a grace period.
	ctx = rpc.WithIdempotent(ctx)
	return iapmeshv1.NewGrantServiceClient(rpc.Conn(n.link.CallConn)).UseGrant(ctx, req)
}
