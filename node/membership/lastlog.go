package membership

import (
	"cmp"
	"context"
	"errors"
	"fmt"

	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/spool"
	"github.com/iapmesh/iapmesh/cluster/enroll"
	"github.com/iapmesh/iapmesh/cluster/leaderclient"
	"github.com/iapmesh/iapmesh/cluster/peer"
	"github.com/iapmesh/iapmesh/internal/auditlog/ship"
	"github.com/iapmesh/iapmesh/internal/fallback"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/identity"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// These are the size limits with which Leave opens a spool. Opening writes only the record that starts a run,
// which must fit regardless of the configured audit.max_bytes.
const (
	lastSegmentBytes = 1 << 20
	lastMaxBytes     = 1 << 60
)

// lastLog is the audit log of a stopped node that has left the mesh. Such a node cannot use the mesh
// protocol, so it contacts control nodes over the join protocol. Aggregators still accept its records.
type lastLog struct {
	id     *identity.Identity
	dialer *peer.Dialer // for control nodes
	dial   peer.DialConfig
	end    *iapmeshv1.AuditLogEnd // nil if the spool cannot be read
	unlock func()                 // releases the spool's lock, so that spool.Open can take it

	aggregators []*iapmeshv1.AggregatorAddress
}

// finish tells the mesh where the log ends and uploads the remaining records. It records anything that failed
// in left.
func (l *lastLog) finish(ctx context.Context, left *Left) {
	fallback.Logger(&l.dial.Logger)
	earlier, err := l.id.FormerDirs()
	if err != nil {
		l.dial.Logger.Error("cannot upload this node's previous audit logs", "error", err)
	}

	known := !left.Revision.IsZero() && l.end != nil // the end was sent with the leave request
	if known && l.end.Stored == l.end.Size && len(earlier) == 0 {
		return
	}

	known = l.close(ctx) || known
	// The end of the log does not matter for a node that is only an aggregator.
	left.EndUnknown = !known && (l.id.HasRole(keyring.RoleProxy) || l.id.HasRole(keyring.RoleControl))

	l.unlock()
	for _, dir := range append(earlier, l.id.Path(identity.SpoolDir)) {
		unsent, err := l.upload(ctx, dir)
		if err != nil {
			l.dial.Logger.Error("could not upload the remaining audit log", "dir", dir, "error", err)
		}
		left.Unsent += unsent
	}
}

// close sends the end of the log to each control node in turn, until one confirms that it is stored in the
// node's record. It reports whether a control node confirmed it.
func (l *lastLog) close(ctx context.Context) bool {
	for _, control := range l.id.ControlNodes() {
		if control.NodeID == l.id.NodeID {
			continue
		}
		resp, err := l.closeAt(ctx, control)
		if err != nil {
			continue
		}
		if len(resp.Aggregators) > 0 {
			l.aggregators = resp.Aggregators
		}
		if l.isClosedBy(resp.AuditLogEnd) {
			return true
		}
	}
	return false
}

// isClosedBy reports whether the end in the node's record is final, and covers the whole log.
func (l *lastLog) isClosedBy(kept *iapmeshv1.AuditLogEnd) bool {
	run := l.end.GetRun()
	return kept.GetClosed() && (kept.Run > run || kept.Run == run && kept.Size >= l.end.GetSize())
}

func (l *lastLog) closeAt(
	ctx context.Context, control leaderclient.ControlNode,
) (*iapmeshv1.MembershipStatusResponse, error) {
	ctx, cancel := context.WithTimeout(ctx, AnswerWithin)
	defer cancel()
	conn, err := l.dialer.Dial(ctx, peer.ProtoJoin, control.NodeID, control.Address)
	if err != nil {
		return nil, err
	}
	defer conn.Close()
	return enroll.CloseLog(ctx, conn, l.id.NodeID, l.id.NodeKey(), cmp.Or(l.end, &iapmeshv1.AuditLogEnd{}))
}

// upload sends the spool in dir to the aggregators, and returns a lower bound on the number of unsent
// records.
func (l *lastLog) upload(ctx context.Context, dir string) (unsent uint64, err error) {
	end, err := spool.ReadEnd(dir)
	unsent = end.Size - end.Stored
	if err != nil || unsent == 0 || len(l.aggregators) == 0 {
		return unsent, err
	}

	writer := l.id
	if dir != l.id.Path(identity.SpoolDir) {
		if writer, err = l.id.ReadOther(dir); err != nil {
			return unsent, err
		}
	}

	shipping, err := l.shipping(writer)
	if err != nil {
		return unsent, err
	}

	shipping.Spool, err = spool.Open(spool.Config{Dir: dir, Node: writer.NodeID, Region: writer.Region,
		Mesh: writer.MeshID, Signer: audit.SignWith(writer.NodeKey()), SegmentBytes: lastSegmentBytes,
		MaxBytes: lastMaxBytes, Logger: l.dial.Logger, Now: l.dial.Clock})
	if err != nil {
		return unsent, err
	}

	err = drain(ctx, shipping)
	return shipping.Spool.Depth(), err
}

// shipping returns a configuration that connects to the aggregators as writer, because they accept a log only
// from the node that wrote it.
func (l *lastLog) shipping(writer *identity.Identity) (c ship.Config, err error) {
	bundle, err := l.id.Bundle()
	if err != nil {
		return c, err
	}

	bundle.AnyNode = true // each connection still specifies the node that it expects
	dial := l.dial
	dial.Bundle = func() *peer.Bundle { return bundle }
	if dial.Identity, err = writer.Present(); err != nil {
		return c, err
	}

	dialer, err := peer.NewDialer(dial)
	if err != nil {
		return c, err
	}

	var ids []string
	addresses := map[string]string{}
	for _, a := range l.aggregators {
		ids, addresses[a.NodeId] = append(ids, a.NodeId), a.Address
	}

	return ship.Config{Logger: dial.Logger, Now: dial.Clock,
		Aggregators: func(context.Context) ([]string, error) { return ids, nil },
		Connect: func(_ context.Context, id string) (iapmeshv1.AuditIngestServiceClient, func(), error) {
			conn, err := grpc.NewClient("passthrough:///"+addresses[id], dialer.DialOptions(peer.ProtoAudit, id)...)
			if err != nil {
				return nil, nil, fmt.Errorf("connect to aggregator %s: %w", id, err)
			}
			return iapmeshv1.NewAuditIngestServiceClient(conn), func() { _ = conn.Close() }, nil
		}}, nil
}

// drain ships a spool for as long as the upload makes progress, and then closes the spool.
func drain(ctx context.Context, c ship.Config) (err error) {
	shipper := ship.New(c)
	running, stop := context.WithCancel(ctx)
	var g errgroup.Group
	g.Go(func() error {
		defer stop()
		return c.Spool.Run(running)
	})
	g.Go(func() error { return shipper.Run(running) })
	for more := true; more; {
		before := c.Spool.Depth()
		attempt, cancel := context.WithTimeout(running, uploadWithin)
		err = shipper.Drain(attempt)
		cancel()
		more = err != nil && c.Spool.Depth() < before
	}
	stop()
	return errors.Join(err, g.Wait())
}
