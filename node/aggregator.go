package node

import (
	"context"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/protobuf/proto"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/collect"
	"github.com/iapmesh/iapmesh/cluster/peer"
	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/wait"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/auditaccess"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// aggregatorDeps are the dependencies of the aggregator role. All are required.
type aggregatorDeps struct {
	*local
	views       *viewSource
	network     *meshNetwork
	leader      *leaderLink
	state       store.Reader
	auditAccess *auditaccess.Guard
}

// aggregatorRole receives the audit logs of all nodes, stores and exports them, and serves searches.
type aggregatorRole struct {
	aggregatorDeps
	parts
	collector *collect.Aggregator
	copier    *collect.Copier
	scrubber  *collect.Scrubber
	exports   []auditExport
	unknown   unknownAggregators
}

func newAggregatorRole(deps aggregatorDeps) (a *aggregatorRole, err error) {
	a = &aggregatorRole{aggregatorDeps: deps}
	a.collector, err = collect.Open(collect.Config{
		Dir: filepath.Join(a.config.DataDir, CollectDir), Mesh: a.id.MeshID, Node: a.id.NodeID,
		Signer: audit.SignWith(a.id.NodeKey()), Peer: callerNode, NodeKey: a.views.nodeKeyOf,
		Writer: a.views.writerOf, Trusted: a.views.trusts, Convert: a.views.usesAuditStore, Left: a.hasLeft,
		Keep: time.Duration(a.config.Audit.Keep), KeepBytes: a.config.Audit.KeepBytes,
		Bucket: a.config.Audit.Bucket, Logger: a.logger, Registerer: a.registry, Now: a.env.Now, Clock: a.clock,
	})
	if err != nil {
		return nil, err
	}
	a.stop.onClose(func() { _ = a.collector.Close() })

	a.copier = a.collector.NewCopier(collect.CopierConfig{Peers: a.otherAggregators, Connect: a.connectForCopies,
		Admit: a.admitCopier, AggregatorKey: a.aggregatorKeyOf})
	a.scrubber = a.copier.NewScrubber(collect.ScrubConfig{Whole: a.storesWholeLog,
		Acknowledged: a.acknowledgedRecords, Accepted: a.acceptedLosses, Unfinished: a.unfinishedLogs})

	// Tasks that verify records wait for the first view, which specifies what each node may write.
	a.addTask(stageServing, "audit copies", a.copier.Run)
	a.addTask(stageServing, "audit scrub", a.views.afterFirstView(a.scrubber.Run))
	a.addTask(stageBackground, "audit archive", a.views.afterFirstView(a.collector.Run))
	a.addTask(stageBackground, "audit retention", a.deleteOldRecords)
	if err := a.addExports(); err != nil {
		return nil, err
	}

	a.warnings = []warningSource{a.damageWarnings}
	return a, a.addServices()
}

// addServices registers the gRPC services that serve the audit log to administrators and nodes. Nodes use a
// separate gRPC server, because that server must also accept logs from removed nodes and must outlive this
// node's shipper.
func (a *aggregatorRole) addServices() error {
	l, err := a.network.port.Listen(peer.ProtoAudit, peer.KnownNode)
	if err != nil {
		return err
	}

	nodes := newGRPC(maxNodeMessage, grpc.KeepaliveParams(auditKeepalive()))
	iapmeshv1.RegisterAuditIngestServiceServer(nodes, a.collector)
	iapmeshv1.RegisterAuditCopyServiceServer(nodes, a.copier)
	iapmeshv1.RegisterUsageServiceServer(nodes, a.newUsageServer(a.admitControlNode))
	auditaccess.RegisterForNodes(nodes, a.collector, a.admitControlNode)
	a.addTask(stageAuditIngest, "audit logs", a.serveUntilCopied(serveGRPC(nodes, l)))

	controlNodes := a.leader.newClient(a.network.dialer)
	a.services = append(a.services, func(_, admins *grpc.Server) {
		iapmeshv1.RegisterAuditIndexServiceServer(admins, collect.IndexService{Aggregator: a.collector})
		iapmeshv1.RegisterUsageServiceServer(admins, a.newUsageServer(nil))
		a.auditAccess.RegisterForAdmins(admins, a.collector, controlNodes)
	})
	return nil
}

// auditKeepalive returns keepalive parameters that ping only nodes that have missed their idle checkpoint.
// Pinging at the usual interval would cost an aggregator about as much as the checkpoints do.
func auditKeepalive() keepalive.ServerParameters {
	return keepalive.ServerParameters{Time: 90 * time.Second, Timeout: 5 * time.Second}
}

// admitControlNode checks that the caller is a trusted control node. Control nodes read the audit log to
// serve the console and to find lost commits.
func (a *aggregatorRole) admitControlNode(ctx context.Context) error {
	id, err := callerNode(ctx)
	if err != nil {
		return err
	}
	if a.views.controlWriter(id) == nil {
		return fault.New(fault.Denied, "node %s is not a control node: it may not read audit logs", id)
	}
	return nil
}

// deleteOldRecords enforces the retention limits once a minute. Deletion is irreversible, so it pauses unless
// the leader's clock agrees with this node's clock.
func (a *aggregatorRole) deleteOldRecords(ctx context.Context) error {
	var last time.Time
	for range wait.Ticks(ctx, time.Second) {
		offset := a.leader.membership.ClockOffset()
		if offset > keyring.Skew {
			a.clock.Dispute()
		}
		if a.leader.membership.LastAnswer().IsZero() || offset.Abs() > keyring.Skew ||
			a.env.Now().Sub(last) < time.Minute {
			continue
		}
		last = a.env.Now()
		if err := a.collector.DeleteOld(); err != nil {
			a.logger.Error("cannot delete old audit records; trying again in a minute", "error", err)
		}
	}
	return nil
}

// storeTrouble explains why the aggregator cannot store audit records, or returns "".
func (a *aggregatorRole) storeTrouble() string {
	err := a.disks.auditTrouble()
	if err == nil {
		err = a.collector.Healthy()
	}
	if err != nil {
		return "this aggregator cannot store audit records: " + err.Error()
	}
	return ""
}

// bucketTrouble returns the bucket's current failure, or nil. It returns nil until the node has a view,
// because the view determines whether the bucket is in use.
func (a *aggregatorRole) bucketTrouble() *iapmeshv1.BucketTrouble {
	if a.views.Load() == nil {
		return nil
	}
	since, err := a.collector.BucketTrouble()
	if err == nil {
		return nil
	}
	text, _, _ := strings.Cut(err.Error(), "\n") // keep only the first of several joined errors
	const kept = 290                             // the leader keeps 300 bytes; the cause is at the end
	if len(text) > kept {
		text = "... " + text[len(text)-kept:]
	}
	return &iapmeshv1.BucketTrouble{Error: strings.ToValidUTF8(text, ""), Since: state.Stamp(since)}
}

// damageWarnings returns warnings about corrupt audit files and lost records.
func (a *aggregatorRole) damageWarnings() []*iapmeshv1.Warning {
	t := a.scrubber.Trouble()
	if t == nil {
		return nil
	}
	return []*iapmeshv1.Warning{{Kind: iapmeshv1.WarningKind_WARNING_KIND_AUDIT_DAMAGE, Subject: a.id.NodeID,
		Text: t.Text, Since: state.Stamp(t.Since)}}
}

// Size limits of a UsageService response. A compromised proxy can invent any number of users.
const (
	maxUsageBytes         = 2 << 20
	maxDetailedUsageBytes = 128 << 20
)

// usageServer implements UsageService using this aggregator's index.
type usageServer struct {
	iapmeshv1.UnimplementedUsageServiceServer
	lastOpened func(context.Context, string, string, bool) ([]collect.Opened, time.Time, error)
	admit      func(context.Context) error // nil if an interceptor has already checked the caller
	keep       time.Duration               // audit.keep; 0 means forever
	now        func() time.Time
}

func (a *aggregatorRole) newUsageServer(admit func(context.Context) error) usageServer {
	return usageServer{lastOpened: a.collector.LastOpened, admit: admit,
		keep: time.Duration(a.config.Audit.Keep), now: a.env.Now}
}

// ListLastOpened implements UsageService.
func (s usageServer) ListLastOpened(
	ctx context.Context, req *iapmeshv1.ListLastOpenedRequest,
) (*iapmeshv1.ListLastOpenedResponse, error) {
	if s.admit != nil {
		if err := s.admit(ctx); err != nil {
			return nil, err
		}
	}

	limit := maxUsageBytes
	if req.Detailed {
		limit = maxDetailedUsageBytes
	} else if req.Subject == "" && req.Route == "" {
		return nil, fault.New(fault.Invalid, "specify a subject or a route")
	}

	all, oldest, err := s.lastOpened(ctx, req.Subject, req.Route, req.Detailed)
	if err != nil {
		return nil, err
	}
	// Retention deletes whole files, so one node's old records can outlive another node's newer records. The
	// result is only complete within the retention period.
	if kept := s.now().Add(-s.keep); s.keep > 0 && kept.After(oldest) {
		oldest = kept
	}

	slices.SortFunc(all, func(a, b collect.Opened) int { return b.At.Compare(a.At) })
	out, size := &iapmeshv1.ListLastOpenedResponse{Since: state.Stamp(oldest)}, 0
	for _, o := range all {
		next := &iapmeshv1.LastOpened{Subject: o.Subject, Route: o.Route, At: state.Stamp(o.At),
			Account: o.Account, Policy: o.Policy, Email: o.Email}
		if size += proto.Size(next) + 4; size > limit { // 4 bytes for the tag and length
			if o.At.After(oldest) {
				// Shorten the period that the response covers, so that the omitted users do not appear inactive.
				out.Since = next.At
			}
			break
		}
		out.Opened = append(out.Opened, next)
	}
	return out, nil
}
