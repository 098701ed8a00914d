package node

import (
	"context"
	"errors"
	"log/slog"
	"os"
	"slices"

	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/ship"
	"github.com/iapmesh/iapmesh/audit/spool"
	"github.com/iapmesh/iapmesh/cluster/peer"
	"github.com/iapmesh/iapmesh/cluster/rendezvous"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// auditShipper uploads the node's audit log to an aggregator. An aggregator ships its own log like any other
// node, through the mesh port.
type auditShipper struct {
	*local
	parts
	*ship.Shipper
	views   *viewSource
	network *meshNetwork
}

func newAuditShipper(
	self *local, views *viewSource, network *meshNetwork, log *spool.Spool,
) (*auditShipper, error) {
	s := &auditShipper{local: self, views: views, network: network}
	s.Shipper = s.newShipper(log, network.dialer, s.logger)
	s.addTask(stageAuditShipping, "audit shipper", s.Run)

	dirs, err := s.id.FormerDirs()
	if err != nil || len(dirs) == 0 {
		return s, err
	}
	s.addTask(stageBackground, "earlier audit logs", func(ctx context.Context) error {
		for _, dir := range dirs {
			if err := s.shipFormerLog(ctx, dir); err != nil && ctx.Err() == nil {
				s.logger.Error("could not upload an earlier audit log; the next start tries again", "dir", dir,
					"error", err)
			}
		}
		<-ctx.Done()
		return nil
	})
	return s, nil
}

// newShipper returns a shipper for one log. The dialer must present the identity that wrote the log.
func (s *auditShipper) newShipper(log *spool.Spool, dialer *peer.Dialer, logger *slog.Logger) *ship.Shipper {
	return ship.New(ship.Config{
		Spool: log, Aggregators: s.awaitAggregators, Logger: logger, Now: s.env.Now,
		Connect: func(_ context.Context, id string) (iapmeshv1.AuditIngestServiceClient, func(), error) {
			return aggregatorClient(s.views, dialer, id, iapmeshv1.NewAuditIngestServiceClient)
		},
	})
}

// flush waits until an aggregator has stored all records written so far. It returns immediately if the mesh
// has no aggregator.
func (s *auditShipper) flush(ctx context.Context) error {
	if v := s.views.Load(); v == nil || len(s.network.nearAggregators(v)) == 0 {
		return nil
	}
	return s.Drain(ctx)
}

// awaitAggregators returns the aggregators' IDs, nearest first. It waits until the mesh has an aggregator.
func (s *auditShipper) awaitAggregators(ctx context.Context) ([]string, error) {
	if v := s.views.Load(); v != nil && len(s.network.nearAggregators(v)) == 0 {
		s.logger.Info("the mesh has no aggregator: audit records stay in the spool")
	}
	v, err := s.views.Wait(ctx, func(v *state.View) bool { return len(s.network.nearAggregators(v)) > 0 })
	if err != nil {
		return nil, err
	}
	var ids []string
	for _, n := range s.network.nearAggregators(v) {
		ids = append(ids, n.ID)
	}
	return ids, nil
}

// shipFormerLog uploads and then deletes an audit log that the node wrote before it rejoined.
func (s *auditShipper) shipFormerLog(ctx context.Context, dir string) error {
	end, err := spool.ReadEnd(dir)
	switch {
	case fault.Is(err, fault.NotFound), err == nil && end.Stored == end.Size:
		return os.RemoveAll(dir)
	case err != nil:
		return err
	}
	if _, err := s.awaitAggregators(ctx); err != nil { // wait before opening the spool, which grows while open
		return err
	}

	former, err := s.id.ReadOther(dir)
	if err != nil {
		return err
	}
	cert, err := former.Present()
	if err != nil {
		return err
	}
	dialer, err := peer.NewDialer(peer.DialConfig{Identity: cert, Trust: s.views, Via: s.via,
		NetDial: s.env.NetDial, LookupHost: s.env.LookupHost, Clock: s.env.Now, Logger: s.logger})
	if err != nil {
		return err
	}

	log, err := spool.Open(spool.Config{Dir: dir, Node: former.NodeID, Region: former.Region,
		Mesh: former.MeshID, Signer: audit.SignWith(former.NodeKey()), SegmentBytes: s.config.Audit.SegmentBytes,
		MaxBytes: s.config.Audit.MaxBytes, Logger: s.quiet, Now: s.env.Now})
	if err != nil {
		return err
	}

	shipper := s.newShipper(log, dialer, s.quiet)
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
	s.logger.Info("finished uploading this node's previous audit log", "former_id", former.NodeID)
	return os.RemoveAll(dir)
}

// nearAggregators returns the trusted aggregators, in the order in which this node prefers them.
func (m *meshNetwork) nearAggregators(v *state.View) []*keyring.Node {
	all := slices.DeleteFunc(v.Keyring.Aggregators(), func(n *keyring.Node) bool {
		return n.Addresses.Mesh == ""
	})
	rendezvous.Sort(all, rendezvous.Node{ID: m.id.NodeID, Region: m.config.Region},
		func(n *keyring.Node) rendezvous.Node { return rendezvous.Node{ID: n.ID, Region: n.Region} })
	return all
}

// aggregatorClient connects to an aggregator at its address in the newest view. done closes the connection.
func aggregatorClient[C any](
	views *viewSource, dialer *peer.Dialer, id string, newClient func(grpc.ClientConnInterface) C,
) (client C, done func(), err error) {
	n := views.Load().Keyring.Node(id)
	if n == nil {
		return client, nil, fault.New(fault.NotFound, "connect to aggregator %s: the mesh has no such node", id)
	}
	conn, err := dialAggregator(dialer, n)
	if err != nil {
		return client, nil, err
	}
	return newClient(conn), func() { _ = conn.Close() }, nil // Close fails only if it is called twice
}

func dialAggregator(dialer *peer.Dialer, n *keyring.Node) (*grpc.ClientConn, error) {
	conn, err := grpc.NewClient("passthrough:///"+n.Addresses.Mesh, dialer.DialOptions(peer.ProtoAudit, n.ID)...)
	if err != nil {
		return nil, fault.New(fault.Internal, "connect to aggregator %s: %w", n.ID, err)
	}
	return conn, nil
}
