// Package auditaccess authorizes and records access to the audit log and to session recordings.
//
// Only control nodes may write records about administrators (audit.WhoWrites), so an aggregator reports its
// readers to a control node. A session recording is served only to owners, and only after the record of the
// access is durable. A search is served immediately, and its record is queued. Consoles record their own
// readers.
package auditaccess

import (
	"cmp"
	"context"
	"crypto/rand"
	"fmt"
	"log/slog"
	"net/netip"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/collect"
	"github.com/iapmesh/iapmesh/audit/searchlog"
	"github.com/iapmesh/iapmesh/cluster/callsource"
	"github.com/iapmesh/iapmesh/cluster/leaderclient"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/rpc"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control"
	"github.com/iapmesh/iapmesh/node/signin/adminrefusals"
	"github.com/iapmesh/iapmesh/node/signin/adminsession"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// Timeouts for reports to control nodes.
const (
	// recordReadingWithin is how long an aggregator tries to find a control node that will record an access.
	recordReadingWithin = 8 * time.Second
	// reportSearchWithin is how long one control node may take to record a search before the next one is tried.
	reportSearchWithin = 5 * time.Second
)

// Config holds the dependencies of a Guard. All are required.
type Config struct {
	NodeID      string
	IsControl   bool               // whether this node has the control role
	View        func() *state.View // returns nil before the first view
	CallerAdmin func(context.Context) (control.Administrator, error)
	CallerNode  func(context.Context) (id string, err error)
	Leader      *leaderclient.Client
	Record      func(context.Context, *audit.Record) error // writes durably to this node's audit log
	Refusals    *adminrefusals.Recorder
	Searches    *searchlog.Queue
	Logger      *slog.Logger
	Now         func() time.Time
}

// Guard protects an aggregator's services. On a control node, it also serves ReadingService, which receives
// the aggregators' reports.
type Guard struct {
	iapmeshv1.UnimplementedReadingServiceServer
	cfg      Config
	reported searchlog.Merger // searches that aggregators have reported to this node
}

// New returns a Guard.
func New(cfg Config) *Guard { return &Guard{cfg: cfg} }

// RegisterForAdmins registers the services that serve an aggregator's log and recordings to administrators.
// Searches are reported through controlNodes, which must not be Config.Leader, because that client delays
// calls while there is no leader.
func (g *Guard) RegisterForAdmins(
	server grpc.ServiceRegistrar, log *collect.Aggregator, controlNodes *leaderclient.Client,
) {
	iapmeshv1.RegisterAuditServiceServer(server,
		guardedLog{log: log, before: searchReporter{g, controlNodes}.record})
	iapmeshv1.RegisterRecordingServiceServer(server,
		recordingsForOwners{collect.RecordingService{Aggregator: log, Admit: g.admitOwner}, g})
}

// RegisterForNodes registers the services that serve an aggregator's log and recordings to the nodes that
// admit accepts.
func RegisterForNodes(
	server grpc.ServiceRegistrar, log *collect.Aggregator, admit func(context.Context) error,
) {
	iapmeshv1.RegisterAuditServiceServer(server, guardedLog{log: log,
		before: func(ctx context.Context, _ string, _ proto.Message) error { return admit(ctx) }})
	iapmeshv1.RegisterRecordingServiceServer(server, collect.RecordingService{Aggregator: log, Admit: admit})
}

// readerName returns the name by which an aggregator reports an administrator. See resolveReader.
// For a session, the name has the form "ID SUBJECT", so that it stays meaningful after the session is
// deleted.
func readerName(by control.Administrator) string {
	if by.SessionID != "" {
		return by.SessionID + " " + by.Name
	}
	return strings.TrimPrefix(by.Name, "admin/")
}

// resolveReader looks up the administrator for a readerName in this node's view. A revoked administrator is
// returned without a role, because the report of a search can arrive after the revocation.
func (g *Guard) resolveReader(name string) (by control.Administrator, found bool) {
	if id, _, isSession := strings.Cut(name, " "); isSession {
		view := g.cfg.View()
		s := view.AdminSessions()[id]
		if s == nil {
			return by, false
		}

		role, _ := adminsession.Check(view, s, g.cfg.Now()) // an ended session has no role
		return control.Administrator{Name: s.Subject, Role: role, Email: s.Email, SessionID: s.Id}, true
	}

	for _, admin := range g.cfg.View().Keyring.Admins {
		if admin.Name != name {
			continue
		}

		by.Name, found = "admin/"+name, true
		if admin.RevokedAt.IsZero() {
			by.Role = admin.Role
		}
	}
	return by, found
}

func actorOf(by control.Administrator) audit.Actor {
	return audit.Actor{Subject: by.Name, Email: by.Email, SessionID: by.SessionID}
}

// admitOwner checks the caller's role in the newest view, so that a revocation also ends a long stream.
func (g *Guard) admitOwner(ctx context.Context) error {
	by, err := g.cfg.CallerAdmin(ctx)
	if err != nil {
		return err
	}
	return by.Role.Require(keyring.Owner, by.Name, "read recording")
}

// recordingsForOwners serves RecordingService to administrators, and records who reads a recording.
type recordingsForOwners struct {
	collect.RecordingService
	guard *Guard
}

// ReadRecording implements RecordingService. It sends nothing until the audit record of the access is on
// disk.
func (s recordingsForOwners) ReadRecording(
	req *iapmeshv1.ReadRecordingRequest, stream iapmeshv1.RecordingService_ReadRecordingServer,
) error {
	g, ctx := s.guard, stream.Context()
	by, err := g.cfg.CallerAdmin(ctx)
	if err := cmp.Or(err, s.Admit(ctx), collect.CheckRequestID(req.GetRequestId())); err != nil {
		return fault.ToStatus(err)
	}
	if err := g.auditReading(ctx, by, req.GetRequestId()); err != nil {
		return fault.ToStatus(fault.New(fault.Unavailable,
			"a control node must audit access to the recording first, but none did: %v", err))
	}
	return s.RecordingService.ReadRecording(req, stream)
}

// auditReading writes an audit record of an owner's access to a recording, either locally or through a
// control node.
func (g *Guard) auditReading(ctx context.Context, by control.Administrator, request string) error {
	r := collect.RecordOfReading(actorOf(by), request, g.cfg.Now())
	r.SourceIP = callsource.Text(callsource.Of(ctx))
	g.cfg.Logger.Info("an owner is reading a session recording",
		"by", by.Name, "request_id", r.Detail["request"])
	if g.cfg.IsControl {
		return g.cfg.Record(ctx, r)
	}
	return g.reportReading(ctx, by, request)
}

// reportReading reports to a control node who has requested a recording. The control node checks the role
// again, and records either the access or a refusal.
func (g *Guard) reportReading(ctx context.Context, by control.Administrator, request string) error {
	ctx, cancel := context.WithTimeout(callsource.Forward(ctx, callsource.Of(ctx)), recordReadingWithin)
	defer cancel()
	req := &iapmeshv1.RecordReadingRequest{Admin: readerName(by), RequestId: fmt.Sprintf("%.64s", request)}
	_, err := iapmeshv1.NewReadingServiceClient(rpc.Conn(g.cfg.Leader.CallConn)).RecordReading(ctx, req)
	return err
}

// RefuseNonOwners refuses and records a request for a recording by an administrator who is not an owner.
// It is an interceptor because the general role check rejects a stream before its request is read.
func (g *Guard) RefuseNonOwners(
	srv any, stream grpc.ServerStream, info *grpc.StreamServerInfo, handler grpc.StreamHandler,
) error {
	if info.FullMethod != iapmeshv1.RecordingService_ReadRecording_FullMethodName {
		return handler(srv, stream)
	}

	by, err := g.cfg.CallerAdmin(stream.Context())
	if err != nil {
		return handler(srv, stream) // the general check refuses and records the caller
	}
	refusal := by.Role.Require(keyring.Owner, cmp.Or(by.Email, by.Name), "read recording")
	if refusal == nil {
		return handler(srv, stream)
	}

	req := new(iapmeshv1.ReadRecordingRequest)
	_ = stream.RecvMsg(req) // on error, the audit record just omits the recording's ID

	// The caller must not be able to prevent the audit record by canceling the call.
	ctx := context.WithoutCancel(stream.Context())
	if !g.cfg.IsControl {
		if err := g.reportReading(ctx, by, req.RequestId); err == nil || fault.Is(err, fault.Denied) {
			return refusal // a control node has recorded it
		}
	}

	g.cfg.Refusals.Record(callsource.Of(ctx), searchlog.RefusedReading(actorOf(by), req.RequestId, g.cfg.Now()))
	return refusal
}

// guardedLog serves AuditService. It refuses a call if before returns an error.
type guardedLog struct {
	iapmeshv1.UnimplementedAuditServiceServer
	log    *collect.Aggregator
	before func(ctx context.Context, action string, call proto.Message) error
}

// Query implements AuditService.
func (s guardedLog) Query(req *iapmeshv1.QueryRequest, stream iapmeshv1.AuditService_QueryServer) error {
	if err := s.before(stream.Context(), audit.ActionSearch, req); err != nil {
		return err
	}
	return s.log.Query(req, stream)
}

// Fetch implements AuditService.
func (s guardedLog) Fetch(req *iapmeshv1.FetchRequest, stream iapmeshv1.AuditService_FetchServer) error {
	if err := s.before(stream.Context(), audit.ActionExport, req); err != nil {
		return err
	}
	return s.log.Fetch(req, stream)
}

// Summarize implements AuditService.
func (s guardedLog) Summarize(
	ctx context.Context, req *iapmeshv1.SummarizeRequest,
) (*iapmeshv1.SummarizeResponse, error) {
	if err := s.before(ctx, audit.ActionSummarize, req); err != nil {
		return nil, err
	}
	return s.log.Summarize(ctx, req)
}

// searchReporter reports administrators' searches to a control node.
type searchReporter struct {
	*Guard
	controlNodes *leaderclient.Client
}

// record queues the record of a call. It fails only if the caller is not an administrator.
func (s searchReporter) record(ctx context.Context, action string, call proto.Message) error {
	by, err := s.cfg.CallerAdmin(ctx)
	if err != nil {
		return err
	}

	source := callsource.Of(ctx)
	search := searchlog.Search{By: actorOf(by), SourceIP: callsource.Text(source), Time: s.cfg.Now(),
		Action: action, Filter: searchlog.Filter(call)}
	req := &iapmeshv1.RecordReadingRequest{Admin: readerName(by), Search: &iapmeshv1.AuditSearch{
		Id: rand.Text(), Time: timestamppb.New(search.Time), Action: action, Filter: search.Filter}}

	s.cfg.Searches.Add(search, func(ctx context.Context) error { return s.report(ctx, source, req) })
	return nil
}

// report asks a control node to record a search. All aggregators prefer the leader, so that it can merge
// their reports of the same search.
func (s searchReporter) report(
	ctx context.Context, source netip.Addr, req *iapmeshv1.RecordReadingRequest,
) error {
	recordedLocally := func() bool {
		return s.cfg.IsControl && s.writeSearch(ctx, s.cfg.NodeID, source, req) == nil
	}
	if leader, _ := s.controlNodes.Leader(); leader == s.cfg.NodeID && recordedLocally() {
		return nil
	}

	limited, cancel := context.WithTimeout(callsource.Forward(ctx, source), recordReadingWithin)
	defer cancel()
	err := s.controlNodes.CallConn(limited,
		func(ctx context.Context, conn grpc.ClientConnInterface, _ ...grpc.CallOption) error {
			ctx, cancel := context.WithTimeout(ctx, reportSearchWithin)
			defer cancel()

			// Return Unavailable to try the next control node, because this one may have a full spool.
			if _, err := iapmeshv1.NewReadingServiceClient(conn).RecordReading(ctx, req); err != nil {
				return fault.ToStatus(fault.New(fault.Unavailable, "record a search: %v", err))
			}
			return nil
		})

	// A control node that is shutting down can no longer call itself.
	if err != nil && recordedLocally() {
		return nil
	}
	return err
}

// writeSearch writes the record of a reported search to this control node's spool.
func (g *Guard) writeSearch(
	ctx context.Context, aggregator string, source netip.Addr, req *iapmeshv1.RecordReadingRequest,
) error {
	by, found := g.resolveReader(req.Admin)
	r := searchlog.Search{By: actorOf(by), Time: req.Search.Time.AsTime(), Action: req.Search.Action,
		Filter: req.Search.Filter, SourceIP: callsource.Text(source)}.Record(g.cfg.Now())
	if !r.IsSearch() {
		return fault.New(fault.Invalid, "action %.64q is not a search of the audit log", req.Search.Action)
	}

	r.Detail["aggregator"] = aggregator
	if !found { // for example, a restore has removed the administrator since the search
		r.Detail["unknown_admin"] = fmt.Sprintf("%.256s", req.Admin)
	}

	return g.reported.Record(aggregator, req, func() error {
		// An appended record cannot be canceled, and a retry would duplicate it.
		return fault.Wrap(fault.Unavailable, g.cfg.Record(context.WithoutCancel(ctx), r))
	})
}

// RecordReading implements ReadingService. Only the aggregator has seen the reader's certificate, so the
// record names the aggregator as its source.
func (g *Guard) RecordReading(
	ctx context.Context, req *iapmeshv1.RecordReadingRequest,
) (*iapmeshv1.RecordReadingResponse, error) {
	id, err := g.cfg.CallerNode(ctx)
	if err != nil {
		return nil, err
	}
	var caller *keyring.Node
	if view := g.cfg.View(); view != nil {
		caller = view.Keyring.Node(id)
	}
	if caller == nil || !caller.Trusted() || !caller.HasRole(keyring.RoleAggregator) {
		return nil, fault.New(fault.Denied, "node %s is not an aggregator and does not serve recordings", id)
	}

	if req.GetSearch() != nil {
		return &iapmeshv1.RecordReadingResponse{}, g.writeSearch(ctx, id, callsource.Of(ctx), req)
	}

	by, found := g.resolveReader(req.GetAdmin())
	if by.Role != keyring.Owner {
		if found {
			r := searchlog.RefusedReading(actorOf(by), req.GetRequestId(), g.cfg.Now())
			r.Detail["aggregator"] = id
			g.cfg.Refusals.Record(callsource.Of(ctx), r)
		}
		return nil, fault.New(fault.Denied, "the mesh has no owner %.64q", req.GetAdmin())
	}
	if err := collect.CheckRequestID(req.GetRequestId()); err != nil {
		return nil, err
	}

	r := collect.RecordOfReading(actorOf(by), req.GetRequestId(), g.cfg.Now())
	r.SourceIP, r.Detail["aggregator"] = callsource.Text(callsource.Of(ctx)), id
	if err := g.cfg.Record(ctx, r); err != nil {
		return nil, fault.Wrap(fault.Unavailable, err)
	}
	return &iapmeshv1.RecordReadingResponse{}, nil
}
