package membership

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/ship"
	"github.com/iapmesh/iapmesh/audit/spool"
	"github.com/iapmesh/iapmesh/cluster/enroll"
	"github.com/iapmesh/iapmesh/cluster/leaderclient"
	"github.com/iapmesh/iapmesh/cluster/peer"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/internal/wait"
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

// aggregatorWithin is how long Leave waits for an aggregator to accept a connection.
const aggregatorWithin = 5 * time.Second

// lastLog is the audit log of a stopped node that is leaving the mesh, or has left. A node that has left
// cannot use the mesh protocol, so lastLog contacts control nodes over the join protocol. Aggregators still
// accept the node's records.
type lastLog struct {
	id     *identity.Identity
	dialer *peer.Dialer // for control nodes
	dial   peer.DialConfig
	end    *iapmeshv1.AuditLogEnd // nil until the upload is over, and if the spool cannot be read
}

// handOver uploads the remaining records, and returns how many are still unsent. Unless options accept the
// loss, it fails if the data directory may hold the only copy of a record. The leader checks the store of an
// aggregator that is still a member.
func (l *lastLog) handOver(ctx context.Context, options LeaveOptions) (unsent uint64, err error) {
	unsent, err = l.countUnsent()
	if err != nil && !options.AcceptLoss {
		return 0, fault.New(fault.Denied, "node %s may have the only copy of audit records: %w. Repair the "+
			"spool and try again. %s", l.id.Name, err, acceptLossAdvice)
	}
	if unsent == 0 && !options.HasStore {
		return 0, nil
	}

	if deadline, ok := ctx.Deadline(); ok && options.AcceptLoss {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, time.Until(deadline)/2) // keep half of the time for leaving
		defer cancel()
	}

	status, err := l.askForAggregators(ctx)
	switch {
	case err != nil && options.AcceptLoss:
		return unsent, nil
	case err != nil:
		return unsent, err
	case status.State == iapmeshv1.NodeState_NODE_STATE_REVOKED:
		return unsent, errRevoked(l.id, status)
	}

	var failure error
	if unsent > 0 {
		failure = l.uploadAll(ctx, status.Aggregators)
		unsent, err = l.countUnsent()
	}

	switch {
	case options.AcceptLoss:
		return unsent, nil
	case err != nil:
		return unsent, err
	case unsent > 0:
		return unsent, fault.New(fault.Denied, "node %s has the only copy of %s: %w. Keep its data directory. "+
			"When an aggregator is running, try again, or start the node and let it upload the records. %s",
			l.id.Name, phrase.Count(unsent, "audit record"), cmp.Or(failure, errUploadIncomplete), acceptLossAdvice)
	case options.HasStore && status.State == iapmeshv1.NodeState_NODE_STATE_LEFT &&
		status.Reason == keyring.ReasonSilent:
		return 0, fault.New(fault.Denied, "aggregator %s may have the only copy of audit records: it was "+
			"removed after seven days of silence, without a check for other copies. Keep its data directory "+
			"until \"iapmesh verify audit\" passes, and then add --accept-loss", l.id.Name)
	}
	return 0, nil
}

const acceptLossAdvice = "To give up the records instead, add --accept-loss"

var errUploadIncomplete = errors.New("the upload is incomplete")

// spoolDirs returns the spools of the node's earlier identities, followed by its current spool.
func (l *lastLog) spoolDirs() ([]string, error) {
	earlier, err := l.id.FormerDirs()
	return append(earlier, l.id.Path(identity.SpoolDir)), err
}

func (l *lastLog) countUnsent() (unsent uint64, err error) {
	dirs, err := l.spoolDirs()
	for _, dir := range dirs {
		depth, readErr := spool.ReadDepth(dir)
		unsent += depth
		err = errors.Join(err, readErr)
	}
	return unsent, err
}

// askForAggregators returns the node's status from another control node. It prefers a response that lists
// aggregators, and retries until a control node responds or ctx is done.
func (l *lastLog) askForAggregators(ctx context.Context) (*iapmeshv1.MembershipStatusResponse, error) {
	var status *iapmeshv1.MembershipStatusResponse
	failure := errors.New("the node knows no other control node")
	for range wait.NowAndTicks(ctx, time.Second) {
		for _, control := range l.id.ControlNodes() {
			if control.NodeID == l.id.NodeID {
				continue
			}

			resp, err := l.closeAt(ctx, control) // l.end is nil, so this closes nothing
			if err != nil {
				failure = err
				continue
			}
			status = resp
			if len(status.Aggregators) > 0 {
				break
			}
		}

		if status != nil {
			return status, nil
		}
		if fault.Is(failure, fault.Unauthenticated) || fault.Is(failure, fault.Denied) {
			return nil, failure
		}
	}
	return nil, fault.New(fault.Unavailable, "leave the mesh: no leader responded: %w", failure)
}

// uploadAll sends all spools to the aggregators. Opening a spool starts a new run of the log, so the spools
// stay untouched unless an aggregator is reachable.
func (l *lastLog) uploadAll(ctx context.Context, aggregators []*iapmeshv1.AggregatorAddress) error {
	aggregators = slices.DeleteFunc(aggregators,
		func(a *iapmeshv1.AggregatorAddress) bool { return a.NodeId == l.id.NodeID })
	reachable, err := l.findReachable(ctx, aggregators)
	if err != nil {
		return err
	}
	aggregators[0], aggregators[reachable] = aggregators[reachable], aggregators[0]

	dirs, err := l.spoolDirs()
	for _, dir := range dirs {
		err = errors.Join(err, l.upload(ctx, dir, aggregators))
	}
	return err
}

// findReachable returns the index of the first aggregator to accept a connection.
func (l *lastLog) findReachable(
	ctx context.Context, aggregators []*iapmeshv1.AggregatorAddress,
) (int, error) {
	if len(aggregators) == 0 {
		return 0, errors.New("the control nodes name no aggregator to upload to")
	}
	dialer, err := l.aggregatorDialer(l.id)
	if err != nil {
		return 0, err
	}

	ctx, cancel := context.WithTimeout(ctx, aggregatorWithin)
	defer cancel()

	reached := make(chan int, len(aggregators))
	var probes sync.WaitGroup
	for i, a := range aggregators {
		probes.Go(func() {
			for range wait.NowAndTicks(ctx, time.Second) {
				if conn, err := dialer.Dial(ctx, peer.ProtoAudit, a.NodeId, a.Address); err == nil {
					_ = conn.Close() // only the handshake matters
					reached <- i
					cancel()
					return
				}
			}
		})
	}
	probes.Wait()

	if len(reached) == 0 {
		return 0, errors.New("no aggregator is reachable")
	}
	return <-reached, nil
}

// close sends the end of the log to each control node in turn, until one confirms that it is stored in the
// node's record. It reports whether a control node confirmed it.
func (l *lastLog) close(ctx context.Context) bool {
	for _, control := range l.id.ControlNodes() {
		if control.NodeID == l.id.NodeID {
			continue
		}
		if resp, err := l.closeAt(ctx, control); err == nil && l.isClosedBy(resp.AuditLogEnd) {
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
	defer func() { _ = conn.Close() }()
	return enroll.CloseLog(ctx, conn, l.id.NodeID, l.id.NodeKey(), cmp.Or(l.end, &iapmeshv1.AuditLogEnd{}))
}

// upload sends the spool in dir to the aggregators.
func (l *lastLog) upload(ctx context.Context, dir string, aggregators []*iapmeshv1.AggregatorAddress) error {
	unsent, err := spool.ReadDepth(dir)
	if err != nil || unsent == 0 {
		return err
	}

	writer := l.id
	if dir != l.id.Path(identity.SpoolDir) {
		if writer, err = l.id.ReadOther(dir); err != nil {
			return err
		}
	}
	dialer, err := l.aggregatorDialer(writer)
	if err != nil {
		return err
	}

	shipping := l.shipping(dialer, aggregators)
	shipping.Spool, err = spool.Open(spool.Config{Dir: dir, Node: writer.NodeID, Region: writer.Region,
		Mesh: writer.MeshID, Signer: audit.SignWith(writer.NodeKey()), SegmentBytes: lastSegmentBytes,
		MaxBytes: lastMaxBytes, Logger: l.dial.Logger, Now: l.dial.Clock})
	if err != nil {
		return err
	}
	return drain(ctx, shipping)
}

// aggregatorDialer returns a dialer that authenticates as writer, because aggregators accept a log only from
// the node that wrote it.
func (l *lastLog) aggregatorDialer(writer *identity.Identity) (*peer.Dialer, error) {
	bundle, err := l.id.Bundle()
	if err != nil {
		return nil, err
	}

	bundle.AnyNode = true // each connection still specifies the node that it expects
	dial := l.dial
	dial.Bundle = func() *peer.Bundle { return bundle }
	if dial.Identity, err = writer.Present(); err != nil {
		return nil, err
	}
	return peer.NewDialer(dial)
}

// shipping returns a shipper's configuration without its spool.
func (l *lastLog) shipping(dialer *peer.Dialer, aggregators []*iapmeshv1.AggregatorAddress) ship.Config {
	var ids []string
	addresses := map[string]string{}
	for _, a := range aggregators {
		ids, addresses[a.NodeId] = append(ids, a.NodeId), a.Address
	}

	return ship.Config{Logger: l.dial.Logger, Now: l.dial.Clock,
		Aggregators: func(context.Context) ([]string, error) { return ids, nil },
		Connect: func(_ context.Context, id string) (iapmeshv1.AuditIngestServiceClient, func(), error) {
			conn, err := grpc.NewClient("passthrough:///"+addresses[id], dialer.DialOptions(peer.ProtoAudit, id)...)
			if err != nil {
				return nil, nil, fmt.Errorf("connect to aggregator %s: %w", id, err)
			}
			return iapmeshv1.NewAuditIngestServiceClient(conn), func() { _ = conn.Close() }, nil
		}}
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
