package node

import (
	"context"
	"errors"
	"fmt"
	"os"

	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/collect"
	"github.com/iapmesh/iapmesh/audit/spool"
	"github.com/iapmesh/iapmesh/cluster/enroll"
	"github.com/iapmesh/iapmesh/cluster/peer"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/identity"
	"github.com/iapmesh/iapmesh/node/internal/report"
	"github.com/iapmesh/iapmesh/node/membership"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// errRejoined ends a node whose next start is as another one: see StartsAnew.
var errRejoined = errors.New("it has joined again and must be restarted")

// rejoin lets a proxy join as a new node if it has left by its key's rule, or if the mesh has lost its
// record. If the mesh does not take it, the data directory keeps the old identity. last is the node's last
// view, or nil. See docs/decisions/0021.
func (n *Node) rejoin(ctx context.Context, removed *membership.RemovedError, last *keyring.Snapshot) error {
	var lost *keyring.Snapshot
	if removed.State == keyring.NodeLeft && removed.Reason == report.ReasonUnknownNode {
		lost = last
	} else if !removed.ByRule() {
		return removed
	}

	if key := n.config.Join.Key; key == (Credential{}) || readsOnce(key) {
		return removed
	}
	err := withDeadline(ctx, 0, n.logger, func(*shutdown) error { return n.joinSuccessor(ctx, lost) })
	switch {
	case err == nil:
		return fmt.Errorf("node %s had left: %w", n.id.NodeID, errRejoined)
	case ctx.Err() != nil && !errors.Is(err, errAbandoned):
		return nil
	case fault.Is(err, fault.Unavailable) || errors.Is(err, context.DeadlineExceeded):
		return fmt.Errorf("node %s has left and could not join again yet: %w", n.id.NodeID, err)
	}
	return errors.Join(removed, err)
}

func (n *Node) joinSuccessor(ctx context.Context, lost *keyring.Snapshot) error {
	next, err := n.id.Successor()
	if err != nil {
		return err
	}
	err = n.join(ctx, next, lost)
	if err == nil && next.MeshID != n.id.MeshID {
		err = fault.New(fault.Invalid, "join.key is for mesh %s, but the data directory "+
			"is for mesh %s", next.MeshID,
			n.id.MeshID)
	}
	// Where the answer may have been lost, the next attempt must ask with the same keys.
	if err != nil && ctx.Err() == nil && !fault.Is(err, fault.Unavailable) &&
		!errors.Is(err, context.DeadlineExceeded) {
		return errors.Join(err, n.id.DropSuccessor())
	}
	return err
}

// prepareLostRejoin adds the node's lost record to its join request. It refuses a key that the node's last
// view has as revoked or suspended, because the mesh may have lost that, too.
func (n *Node) prepareLostRejoin(req *enroll.Request, last *keyring.Snapshot) error {
	key := last.Keys[req.Secret.ID()]
	if key != nil && (key.State == keyring.KeyRevoked || key.State == keyring.KeySuspended) {
		return fault.New(fault.Denied, "join.key: key %s was %s: give this node another key", key.ID, key.State)
	}

	if own := last.Nodes[n.id.NodeID]; own != nil {
		req.FormerRecord = &iapmeshv1.Node{PublicKey: own.PublicKey, ProvisioningKey: own.ProvisioningKey,
			EnrolledAt: state.Stamp(own.EnrolledAt)}
	}
	return nil
}

// replaceIdentity completes a rejoin, if there was one. Signed denials and the clock stay: they are the
// mesh's and the machine's.
func replaceIdentity(dataDir string) error {
	return identity.Replace(dataDir, append(membership.Files(), replicaDir, sessionsDir)...)
}

// findLeftByRule is findNode for a node that is no control node: it tells only those that have left by their
// key's rule, because nobody has waited for them to learn it.
func (a *assembly) findLeftByRule(id string) *iapmeshv1.Node {
	if v := a.source.Load(); v == nil || v.Keyring.Node(id) == nil || !v.Keyring.Node(id).LeftByRule() {
		return nil
	}
	return a.findNode(id)
}

// shipFormerLogs uploads the audit logs that this node wrote before it joined anew, and then deletes them.
func (a *assembly) shipFormerLogs(context.Context) error {
	dirs, err := a.id.FormerDirs()
	if err != nil || len(dirs) == 0 {
		return err
	}
	a.base = append(a.base, part{"earlier audit logs", func(ctx context.Context) error {
		for _, dir := range dirs {
			if err := a.shipFormerLog(ctx, dir); err != nil && ctx.Err() == nil {
				a.logger.Error("could not upload an earlier audit log; the next start tries again", "dir", dir,
					"error", err)
			}
		}
		<-ctx.Done()
		return nil
	}})
	return nil
}

func (a *assembly) shipFormerLog(ctx context.Context, dir string) error {
	end, err := spool.ReadEnd(dir)
	switch {
	case fault.Is(err, fault.NotFound), err == nil && end.Stored == end.Size:
		return os.RemoveAll(dir)
	case err != nil:
		return err
	}
	if _, err := a.aggregators(ctx); err != nil { // until there is one, the spool stays closed and does not grow
		return err
	}
	former, err := a.id.ReadOther(dir)
	if err != nil {
		return err
	}
	cert, err := former.Present()
	if err != nil {
		return err
	}
	dialer, err := peer.NewDialer(peer.DialConfig{Identity: cert, Trust: viewTrust{&a.source}, Via: a.via,
		NetDial: a.env.NetDial, LookupHost: a.env.LookupHost, Clock: a.env.Now, Logger: a.logger})
	if err != nil {
		return err
	}
	log, err := spool.Open(spool.Config{Dir: dir, Node: former.NodeID, Region: former.Region,
		Mesh: former.MeshID, Signer: audit.SignWith(former.NodeKey()), SegmentBytes: a.config.Audit.SegmentBytes,
		MaxBytes: a.config.Audit.MaxBytes, Logger: a.quiet, Now: a.env.Now})
	if err != nil {
		return err
	}
	shipper := collect.NewShipper(collect.ShipperConfig{Spool: log, Aggregators: a.aggregators,
		Connect: a.connectAggregatorBy(dialer), Logger: a.quiet, Now: a.env.Now})
	running, stop := context.WithCancel(ctx)
	var g errgroup.Group
	g.Go(func() error {
		defer stop()
		return log.Run(running)
	})
	g.Go(func() error { return shipper.Run(running) })
	err = shipper.Drain(running)
	stop()
	if err := errors.Join(err, g.Wait()); err != nil {
		return err
	}
	a.logger.Info("an aggregator has the whole earlier audit log of this node", "former_id", former.NodeID)
	return os.RemoveAll(dir)
}

// connectAggregatorBy is connectAggregator for a former identity: an aggregator takes a log only from its
// node.
func (a *assembly) connectAggregatorBy(
	dialer *peer.Dialer,
) func(context.Context, string) (iapmeshv1.AuditIngestServiceClient, func(), error) {
	return func(_ context.Context, id string) (iapmeshv1.AuditIngestServiceClient, func(), error) {
		n := a.source.Load().Keyring.Nodes[id]
		if n == nil {
			return nil, nil, fault.New(fault.NotFound, "connect to aggregator %s: the mesh has no such node", id)
		}
		conn, err := grpc.NewClient("passthrough:///"+n.Addresses.Mesh, dialer.DialOptions(peer.ProtoAudit, id)...)
		if err != nil {
			return nil, nil, fault.New(fault.Internal, "connect to aggregator %s: %w", id, err)
		}
		return iapmeshv1.NewAuditIngestServiceClient(conn), func() { _ = conn.Close() }, nil
	}
}
