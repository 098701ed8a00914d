package node

import (
	"context"
	"crypto/ed25519"
	"fmt"
	"path/filepath"
	"slices"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/keepalive"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/collect"
	"github.com/iapmesh/iapmesh/audit/spool"
	"github.com/iapmesh/iapmesh/cluster/peer"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/rendezvous"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/identity"
	"github.com/iapmesh/iapmesh/node/internal/diskwatch"
	"github.com/iapmesh/iapmesh/node/internal/optional"
	"github.com/iapmesh/iapmesh/node/internal/searchlog"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// collect ships this node's audit log and, on an aggregator, takes in everybody's. An aggregator ships its
// own like any other node: through its own mesh port.
func (a *assembly) collect(admins *grpc.Server) error {
	a.shipper = collect.NewShipper(collect.ShipperConfig{
		Spool: a.spool, Aggregators: a.aggregators, Connect: a.connectAggregator, Logger: a.logger, Now: a.env.Now,
	})
	a.shipping = append(a.shipping, part{"audit shipper", a.shipper.Run})
	if !a.config.HasRole(keyring.RoleAggregator) {
		return nil
	}
	aggregator, err := collect.Open(collect.Config{
		Dir: filepath.Join(a.config.DataDir, CollectDir), Mesh: a.id.MeshID, Node: a.id.NodeID,
		Signer: audit.SignWith(a.id.NodeKey()),
		Peer:   callerNode, NodeKey: a.nodeKeyOf, Writer: a.writerOf, Trusted: a.trusts, Logger: a.logger,
		Registerer: a.registry, Now: a.env.Now, Clock: a.clock,
		Keep: time.Duration(a.config.Audit.Keep), KeepBytes: a.config.Audit.KeepBytes, Convert: a.usesAuditStore,
		Bucket: a.config.Audit.Bucket, Left: a.hasLeft,
	})
	if err != nil {
		return err
	}
	a.collector = aggregator
	a.closers = append(a.closers, func() { _ = aggregator.Close() })
	a.base = append(a.base, part{"audit retention", a.deleteOldRecords}, part{"audit archive", a.archiveRecords})
	auditLogs, err := a.port.Listen(peer.ProtoAudit, peer.KnownNode)
	if err != nil {
		return err
	}
	auditLogServer := newGRPC(maxNodeMessage, grpc.KeepaliveParams(auditKeepalive()))
	iapmeshv1.RegisterAuditIngestServiceServer(auditLogServer, aggregator)
	iapmeshv1.RegisterAuditServiceServer(admins, a.newAuditLogForAdmins())
	iapmeshv1.RegisterAuditIndexServiceServer(admins, collect.IndexService{Aggregator: aggregator})
	iapmeshv1.RegisterAuditServiceServer(auditLogServer, auditLogForControl{assembly: a})
	iapmeshv1.RegisterRecordingServiceServer(admins, recordingsForOwners{assembly: a,
		RecordingService: collect.RecordingService{Aggregator: aggregator, Admit: a.admitOwner}})
	iapmeshv1.RegisterRecordingServiceServer(auditLogServer, collect.RecordingService{Aggregator: aggregator,
		Admit: auditLogForControl{assembly: a}.admit})
	a.copyRecords(auditLogServer)
	a.scrubRecords()
	a.serveUsage(admins, auditLogServer)
	a.collecting = []part{{"audit logs", a.serveUntilCopied(serveGRPC(auditLogServer, auditLogs))}}
	return a.export()
}

// auditKeepalive pings only nodes that have missed their idle checkpoint. Pings at the usual pace would cost
// an aggregator about as much as the checkpoints.
func auditKeepalive() keepalive.ServerParameters {
	return keepalive.ServerParameters{Time: 90 * time.Second, Timeout: 5 * time.Second}
}

// handIn gives an aggregator what this node has recorded so far, while it waits.
func (a *assembly) handIn(ctx context.Context) error {
	if v := a.source.Load(); v == nil || len(a.nearAggregators(v)) == 0 {
		return nil
	}
	return a.shipper.Drain(ctx)
}

func (a *assembly) trusts(node string) bool {
	v := a.source.Load()
	if v == nil {
		return false
	}
	n := v.Keyring.Node(node)
	return n != nil && n.Trusted()
}

// nodeKeyOf returns the key of a node in any state: what it wrote while it was trusted still has to verify.
func (a *assembly) nodeKeyOf(id string) (ed25519.PublicKey, error) {
	v := a.source.Load()
	if v == nil {
		return nil, fault.New(fault.Unavailable, "this node has no view of the mesh yet")
	}
	n := v.Keyring.Node(id)
	if n == nil {
		return nil, fault.New(fault.NotFound, "no node %s", id)
	}
	return n.PublicKey, nil
}

// writerOf returns what audit records of a node are held against, whatever its state.
func (a *assembly) writerOf(id string) *audit.Writer {
	// After a restore, Load also has placeholders for the new control nodes, without their other roles and key.
	v := a.source.Followed()
	if v == nil || v.Keyring.Node(id) == nil {
		return nil
	}
	n := v.Keyring.Node(id)
	return &audit.Writer{
		Node: n.ID, Region: n.Region, ProvisioningKey: n.ProvisioningKey, Control: n.HasRole(keyring.RoleControl),
		Proxy: n.HasRole(keyring.RoleProxy),
	}
}

// aggregators names the aggregators, those of this region first. While the mesh has none it waits: records
// stay in the spool.
func (a *assembly) aggregators(ctx context.Context) ([]string, error) {
	if v := a.source.Load(); v != nil && len(a.nearAggregators(v)) == 0 {
		a.logger.Info("the mesh has no aggregator: audit records stay in the spool")
	}
	v, err := a.source.Wait(ctx, func(v *state.View) bool { return len(a.nearAggregators(v)) > 0 })
	if err != nil {
		return nil, err
	}
	var ids []string
	for _, n := range a.nearAggregators(v) {
		ids = append(ids, n.ID)
	}
	return ids, nil
}

func (a *assembly) connectAggregator(
	_ context.Context, id string,
) (iapmeshv1.AuditIngestServiceClient, func(), error) {
	return aggregatorClient(a, id, iapmeshv1.NewAuditIngestServiceClient)
}

// aggregatorClient connects to an aggregator where its record says that it is now.
func aggregatorClient[C any](
	a *assembly, id string, newClient func(grpc.ClientConnInterface) C,
) (client C, done func(), err error) {
	n := a.source.Load().Keyring.Node(id)
	if n == nil {
		return client, nil, fault.New(fault.NotFound, "connect to aggregator %s: the mesh has no such node", id)
	}
	conn, err := a.dialAggregator(n)
	if err != nil {
		return client, nil, err
	}
	// It reports only that it was closed before.
	return newClient(conn), func() { _ = conn.Close() }, nil
}

func (a *assembly) dialAggregator(n *keyring.Node) (*grpc.ClientConn, error) {
	conn, err := grpc.NewClient("passthrough:///"+n.Addresses.Mesh,
		a.dialer.DialOptions(peer.ProtoAudit, n.ID)...)
	if err != nil {
		return nil, fault.New(fault.Internal, "connect to aggregator %s: %w", n.ID, err)
	}
	return conn, nil
}

// nearAggregators are the trusted aggregators, in the order in which this node prefers them.
func (a *assembly) nearAggregators(v *state.View) []*keyring.Node {
	all := slices.DeleteFunc(v.Keyring.Aggregators(), func(n *keyring.Node) bool {
		return n.Addresses.Mesh == ""
	})
	rendezvous.Sort(all, rendezvous.Node{ID: a.id.NodeID, Region: a.config.Region},
		func(n *keyring.Node) rendezvous.Node { return rendezvous.Node{ID: n.ID, Region: n.Region} })
	return all
}

// auditLog records what this node itself does, and waits until it is on disk.
type auditLog struct {
	spool *spool.Spool
	disk  *diskwatch.Disk
	now   func() time.Time

	searches *searchlog.Queue // served by this node, and not recorded yet
	reported searchlog.Merger // searches that aggregators have reported to this node
}

var _ searchlog.Recorder = (*auditLog)(nil)

// RecordSearch records a search at this node's console, as soon as the spool has room.
func (t *auditLog) RecordSearch(s searchlog.Search) {
	t.searches.Add(s, func(ctx context.Context) error {
		return t.Record(context.WithoutCancel(ctx), s.Record(t.now()))
	})
}

// Record appends a record and waits for it, but not for a disk that hangs.
func (t *auditLog) Record(ctx context.Context, r *audit.Record) error {
	if err := t.disk.Trouble(); err != nil {
		return fmt.Errorf("record %s: %w", r.Kind, err)
	}
	ctx, cancel := context.WithTimeout(ctx, diskwatch.HangsAfter)
	defer cancel()
	ticket, err := t.spool.Append(r)
	if err != nil {
		return fmt.Errorf("record %s: %w", r.Kind, err)
	}
	if err := ticket.Wait(ctx); err != nil {
		return fmt.Errorf("record %s: %w", r.Kind, err)
	}
	return nil
}

// The leader skips its checks for room and for shipping if the log lacks these methods.
var (
	_ optional.AuditReserve = (*auditLog)(nil)
	_ optional.AuditShipper = (*auditLog)(nil)
)

// Admits says why the record would be refused now; nil if it would not.
func (t *auditLog) Admits(r *audit.Record) error { return t.spool.Admits(*r) }

// Gap counts a record that could not be kept.
func (t *auditLog) Gap(reason string) { t.spool.Gap("", reason) }

// Ship has the spool sign what it has, so that it can be sent now. The result reports whether an aggregator
// has it.
func (t *auditLog) Ship() (stored func() bool) {
	then := t.spool.End()
	t.spool.Hasten()
	return func() bool {
		now := t.spool.End()
		if now.Run != then.Run { // runs are sent in their order
			return now.Stored > 0
		}
		return now.Stored >= then.Size
	}
}

// Lag is that of the spool.
func (t *auditLog) Lag() time.Duration { return t.spool.Lag() }

// maxWaitingForGroups is how many records may wait for an aggregator before those of groups are left out.
// Proxies cause them, and a stolen one must not fill the spool in which the leader records what
// administrators do.
const maxWaitingForGroups = 10_000

// recordGroups appends a record of kind groups. If it is missing, `iapmesh explain` says so.
func (a *assembly) recordGroups(r *audit.Record) {
	if a.spool.Depth() >= maxWaitingForGroups {
		a.quiet.Warn("the groups of a user are not recorded: too many records wait for an aggregator")
	} else if _, err := a.spool.Append(r); err != nil {
		a.quiet.Warn("the groups of a user are not recorded", "error", err)
	}
}

// record opens the spool. It comes before whatever decides anything.
func (a *assembly) record(context.Context) error {
	s, err := spool.Open(spool.Config{
		Dir: filepath.Join(a.config.DataDir, identity.SpoolDir), Node: a.id.NodeID, Region: a.config.Region,
		Mesh:   a.id.MeshID,
		Signer: audit.SignWith(a.id.NodeKey()), SegmentBytes: a.config.Audit.SegmentBytes,
		MaxBytes: a.config.Audit.MaxBytes,
		Logger:   a.quiet, Registerer: a.registry, Now: a.env.Now, Writing: a.disks.spool.Writing,
	})
	if err != nil {
		return err
	}
	a.closers = append(a.closers, func() { _ = s.Close() })
	a.spool, a.auditLog = s, &auditLog{spool: s, disk: a.disks.spool, now: a.env.Now}
	a.auditLog.searches = searchlog.NewQueue(searchlog.Config{Gap: a.auditLog.Gap, Logger: a.logger,
		Registerer: a.registry})
	a.refusals = spool.NewRefusals(s, a.logger)
	// The spool ends after everything that records.
	a.ground = append(a.ground, part{"spool", s.Run})
	a.base = append(a.base, part{"refusals", a.refusals.Run}, part{"audit searches", a.auditLog.searches.Run})
	return nil
}

// controlWriter is what the mesh knows of a control node that it trusts; nil: it is none. One that was
// revoked still hands in its audit log, and dates what it writes there as it likes.
func (a *assembly) controlWriter(id string) *audit.Writer {
	if w := a.writerOf(id); w != nil && w.Control && a.trusts(id) {
		return w
	}
	return nil
}

// auditLogForControl lets control nodes read what administrators may read: a leader looks there for what it
// lacks, and the console shows it.
type auditLogForControl struct {
	iapmeshv1.UnimplementedAuditServiceServer
	*assembly
}

func (t auditLogForControl) admit(ctx context.Context) error {
	id, err := callerNode(ctx)
	if err != nil {
		return err
	}
	if t.controlWriter(id) == nil {
		return fault.New(fault.Denied, "node %s is not a control node: it may not read audit logs", id)
	}
	return nil
}

// Query implements AuditService.
func (t auditLogForControl) Query(
	req *iapmeshv1.QueryRequest, stream iapmeshv1.AuditService_QueryServer,
) error {
	if err := t.admit(stream.Context()); err != nil {
		return err
	}
	return t.collector.Query(req, stream)
}

// Fetch implements AuditService.
func (t auditLogForControl) Fetch(
	req *iapmeshv1.FetchRequest, stream iapmeshv1.AuditService_FetchServer,
) error {
	if err := t.admit(stream.Context()); err != nil {
		return err
	}
	return t.collector.Fetch(req, stream)
}

// Summarize implements AuditService.
func (t auditLogForControl) Summarize(
	ctx context.Context, req *iapmeshv1.SummarizeRequest,
) (*iapmeshv1.SummarizeResponse, error) {
	if err := t.admit(ctx); err != nil {
		return nil, err
	}
	return t.collector.Summarize(ctx, req)
}
