package hollow

import (
	"context"
	"crypto/ed25519"
	"errors"
	"time"

	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/ship"
	"github.com/iapmesh/iapmesh/audit/spool"
	"github.com/iapmesh/iapmesh/cluster/followsource"
	"github.com/iapmesh/iapmesh/cluster/leaderclient"
	"github.com/iapmesh/iapmesh/cluster/peer"
	"github.com/iapmesh/iapmesh/cluster/replica"
	"github.com/iapmesh/iapmesh/internal/feature"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/internal/version"
	"github.com/iapmesh/iapmesh/internal/wait"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/identity"
	"github.com/iapmesh/iapmesh/node/membership"
	"github.com/iapmesh/iapmesh/node/signin/session"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// slowTimeout replaces the usual timeouts of a few seconds. Thousands of nodes share CPU cores with their
// servers, so a node would otherwise mistake its own wait for CPU time for a server failure.
const slowTimeout = time.Minute

// parts holds the components of a running node, assembled as in package node.
type parts struct {
	*node
	meshSize   int
	follows    chan struct{} // closed to let the replica run
	started    time.Time
	version    string
	features   []string
	cert       *peer.Identity
	dialer     *peer.Dialer
	asking     *peer.Dialer // see dialToAsk
	link       *leaderclient.Client
	replica    *replica.Replica
	source     *state.Source
	freshness  *state.Freshness
	membership *membership.Membership
	sources    *followsource.Selector
	keys       *session.Keys
	spool      *spool.Spool
	shipper    *ship.Shipper
}

// assemble creates all components. The caller must then call run.
func (n *node) assemble(meshSize int) (*parts, error) {
	p := &parts{node: n, meshSize: meshSize, started: time.Now(), version: version.Current().Version,
		features: feature.All().Names(), follows: make(chan struct{})}
	if err := p.follow(); err != nil {
		return nil, err
	}
	for _, step := range []func() error{p.connect, p.initMembership, p.initKeys, p.initSpool} {
		if err := step(); err != nil {
			return nil, errors.Join(err, p.replica.Close())
		}
	}
	return p, nil
}

// run runs the node until ctx is canceled or the mesh removes the node.
func (p *parts) run(ctx context.Context) error {
	defer p.link.Close()
	g, ctx := errgroup.WithContext(ctx)
	for _, run := range []func(context.Context) error{
		p.source.Run, p.membership.Run, p.keys.Run, p.shipper.Run, p.onceFollowing(p.replica.Run),
		p.onceFollowing(func(ctx context.Context) error { return p.sources.Run(ctx, p.replica.Revision) }),
		// Without a view, the spool cannot be shipped and would sign a checkpoint every second.
		p.onceFollowing(p.spool.Run),
	} {
		g.Go(func() error { return run(ctx) })
	}
	return g.Wait()
}

// onceFollowing delays a component's run function until Pool.Follow is called.
func (p *parts) onceFollowing(run func(context.Context) error) func(context.Context) error {
	return func(ctx context.Context) error {
		_ = wait.For(ctx, p.follows) // if ctx is canceled, run only cleans up
		return run(ctx)
	}
}

func (p *parts) follow() (err error) {
	p.replica, err = replica.Open(replica.Config{
		Dir: p.id.Path("replica"), Seal: p.id.Sealer, MeshID: p.id.MeshID, Logger: p.logger,
		Dial: func(ctx context.Context) (iapmeshv1.MeshServiceClient, string, error) {
			client, source, err := p.sources.Dial(ctx)
			return follower{client, p.node}, source, err
		},
		OnPong: func(asked time.Time, at revision.Revision, age time.Duration) {
			p.freshness.Answered(asked, at, age)
		},
		Silence: slowTimeout, History: 16, // a short history saves memory
	})
	if err != nil {
		return err
	}
	p.source = state.NewSource(p.replica, p.logger)
	p.freshness = state.NewFreshness(p.source, time.Now)
	return nil
}

// Snapshot implements peer.Trust.
func (p *parts) Snapshot() *keyring.Snapshot {
	if v := p.source.Load(); v != nil {
		return v.Keyring
	}
	return nil
}

func (p *parts) connect() error {
	bundle, err := p.id.Bundle()
	if err != nil {
		return err
	}
	if p.cert, err = p.id.Present(); err != nil {
		return err
	}

	config := peer.DialConfig{Identity: p.cert, Trust: p, NetDial: p.dial, Timeout: slowTimeout,
		Bundle: func() *peer.Bundle { return bundle }}
	if p.dialer, err = peer.NewDialer(config); err != nil {
		return err
	}

	config.NetDial = p.dialToAsk
	p.asking, err = peer.NewDialer(config)
	p.link = &leaderclient.Client{Dialer: p.dialer, Leader: p.replica.Leader, ControlNodes: p.id.ControlNodes,
		Nodes: func() int { return p.meshSize }, Patience: slowTimeout}
	return err
}

func (p *parts) initMembership() (err error) {
	p.membership, err = membership.New(membership.Config{
		Identity: p.id, Presented: p.cert, Dialer: p.asking, Leader: p.link, Source: p.source,
		Freshness: p.freshness, Describe: p.describe, NetDial: p.dialToAsk, Logger: p.logger, Quiet: p.logger,
		Now: time.Now, UploadLog: func(ctx context.Context) error { return p.shipper.Drain(ctx) },
	})
	p.sources = &followsource.Selector{MeshID: p.id.MeshID, Sources: p.membership, Nodes: p.link.Nodes,
		Patience: slowTimeout}
	return err
}

// describe returns a report with the fields that an idle proxy sends.
func (p *parts) describe() *iapmeshv1.NodeReport {
	end := p.spool.End()
	r := &iapmeshv1.NodeReport{
		Revision: state.RevisionProto(p.source.InForce()), Version: p.version,
		Features: p.features, CertificateExpiresAt: timestamppb.New(p.cert.Certificate().Leaf.NotAfter),
		SpoolDepth: p.spool.Depth(), StartedAt: timestamppb.New(p.started),
		AuditLagMs: uint64(p.spool.Lag().Milliseconds()), AuditFullness: p.spool.Fullness(),
		Addresses: p.addresses(), Clock: timestamppb.Now(), Roles: roles(),
		AuditLogEnd: &iapmeshv1.AuditLogEnd{Run: end.Run.String(), Size: end.Size, Stored: end.Stored},
	}
	if age, known := p.freshness.Age(); known {
		r.ViewAgeMs = uint64(age.Milliseconds())
	}
	if replaced := p.replica.Replaced(); !replaced.IsZero() {
		r.Replaced = state.RevisionProto(replaced)
	}
	return r
}

func (p *parts) initKeys() (err error) {
	p.keys, err = session.OpenKeys(session.KeysConfig{Node: p.id.NodeID, Dir: p.id.Path("session-keys"),
		Sealer: p.id.Sealer, Announcer: p, Views: p.source, Logger: p.logger})
	if err != nil {
		return err
	}
	return p.keys.Add(p.id.SessionKey(), p.id.FirstKey)
}

// AnnounceSigningKey implements session.Announcer.
func (p *parts) AnnounceSigningKey(
	ctx context.Context, kid string, pub ed25519.PublicKey, proof []byte,
) (revision.Revision, error) {
	p.filter.keep(state.SigningKeyPath(kid))
	answer, err := p.link.Mesh("announce a session key").AnnounceSigningKey(ctx,
		&iapmeshv1.AnnounceSigningKeyRequest{Kid: kid, PublicKey: pub, Proof: proof})
	return state.RevisionOf(answer.GetRevision()), err
}

func (p *parts) initSpool() (err error) {
	const segmentBytes = 512 << 10
	p.spool, err = spool.Open(spool.Config{
		Dir: p.id.Path(identity.SpoolDir), Node: p.id.NodeID, Region: p.id.Region, Mesh: p.id.MeshID,
		Signer: audit.SignWith(p.id.NodeKey()), SegmentBytes: segmentBytes, MaxBytes: 2 * segmentBytes,
		OpenFile: openSegment, Logger: p.logger,
	})
	if err != nil {
		return err
	}
	p.shipper = ship.New(ship.Config{Spool: p.spool, Aggregators: p.aggregators,
		Connect: p.connectAggregator, StallAfter: slowTimeout, Linger: time.Millisecond, Logger: p.logger})
	return nil
}

// aggregators returns the mesh's only aggregator, once it appears in the node's view.
func (p *parts) aggregators(ctx context.Context) ([]string, error) {
	_, err := p.source.Wait(ctx, func(v *state.View) bool { return v.Keyring.Nodes[p.mesh.Aggregator] != nil })
	return []string{p.mesh.Aggregator}, err
}

func (p *parts) connectAggregator(
	_ context.Context, id string,
) (iapmeshv1.AuditIngestServiceClient, func(), error) {
	address := p.Snapshot().Nodes[id].Addresses.Mesh
	conn, err := grpc.NewClient("passthrough:///"+address, p.dialer.DialOptions(peer.ProtoAudit, id)...)
	if err != nil {
		return nil, nil, err
	}
	return iapmeshv1.NewAuditIngestServiceClient(conn), func() { _ = conn.Close() }, nil
}
