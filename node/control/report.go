package control

import (
	"cmp"
	"context"
	"net/netip"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/iapmesh/iapmesh/cluster/fleet/report"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/feature"
	"github.com/iapmesh/iapmesh/internal/rpc"
	"github.com/iapmesh/iapmesh/internal/wait"
	"github.com/iapmesh/iapmesh/node/control/provision"
	"github.com/iapmesh/iapmesh/node/control/rollout"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// quorumTimeout limits how long a report waits for a quorum round.
const quorumTimeout = 15 * time.Second

// Report implements MeshService. It responds to each report with a pong. For a control node, the pong's age
// is measured from a quorum round that started after the report arrived. Other nodes get their age from the
// node that they follow. Only one process can report for a node, and a second process gets a
// SecondProcessError.
func (m *MeshServer) Report(
	stream grpc.BidiStreamingServer[iapmeshv1.ReportRequest, iapmeshv1.ReportResponse],
) error {
	ctx, cancel := context.WithCancel(stream.Context())
	defer cancel()

	node, err := m.Caller(ctx)
	if err != nil {
		return err
	}
	source, err := m.Source(ctx)
	if err != nil {
		return err
	}

	s := &reportStream{server: m, stream: stream, node: node, source: source}
	defer s.end()
	return rpc.Receive(stream, func(req *iapmeshv1.ReportRequest) error {
		if err := s.receive(ctx, req); err != nil {
			return err
		}
		return s.send(s.answer(ctx, req))
	})
}

// reportStream is the stream of reports from one node process.
type reportStream struct {
	server   *MeshServer
	node     string
	source   netip.Addr
	expander report.Expander
	process  *rollout.Process // nil until the first report is accepted

	mu sync.Mutex
	// nil once the stream has ended.
	stream grpc.BidiStreamingServer[iapmeshv1.ReportRequest, iapmeshv1.ReportResponse]
}

func (s *reportStream) end() {
	if s.process != nil {
		s.server.Controller.Processes.Release(s.process)
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.stream = nil
}

func (s *reportStream) send(m *iapmeshv1.ReportResponse) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.stream == nil {
		return context.Canceled
	}
	return s.stream.Send(m)
}

// prompt asks the node for a report whenever the leader needs one early.
func (s *reportStream) prompt(ctx context.Context) {
	for wait.For(ctx, s.process.Prompted()) == nil {
		if s.send(&iapmeshv1.ReportResponse{Prompt: true}) != nil {
			return
		}
	}
}

// receive validates a report and stores it.
func (s *reportStream) receive(ctx context.Context, req *iapmeshv1.ReportRequest) error {
	if size := proto.Size(req.Report) + proto.Size(req.Brief); size > rollout.MaxReport {
		return fault.New(fault.Invalid, "report: %d bytes, expected at most %d", size, rollout.MaxReport)
	}
	if err := feature.Validate(req.Report.GetFeatures()); err != nil {
		return err
	}

	whole, err := s.expander.Expand(req)
	if err != nil {
		return err
	}

	// Reauthenticate against the current view, in case the node was revoked after it opened the stream.
	if _, err := s.server.Caller(ctx); err != nil {
		return err
	}

	c := s.server.Controller
	if _, err := c.RequireLeader(); err != nil {
		if invalid := c.Provision.Heard.Hear(s.node, whole.Addresses); invalid != nil {
			return invalid
		}
		return err
	}

	first := s.process == nil
	if first {
		s.process, err = c.Hold(ctx, s.node, s.source.String(), state.Time(whole.StartedAt))
	} else {
		err = c.Processes.Heard(s.node, s.process)
	}
	if err != nil {
		return err
	}

	if len(whole.DeviceCertificate) > 0 && c.DeviceCertificate != nil {
		c.DeviceCertificate(whole.DeviceCertificate)
	}
	whole.DeviceCertificate = nil // not part of the node's status

	if err := c.Provision.Heard.Hear(s.node, whole.Addresses); err != nil {
		return err
	}
	if err := s.save(ctx, whole); err != nil {
		return err
	}

	// Prompt only after a report was accepted, because a node treats a response as permission to serve.
	if first {
		go s.prompt(ctx) // exits when the stream closes
	}
	return nil
}

// save stores a report. It returns an error if the node lacks a feature in use or is in a lost epoch, because
// a node treats any response as permission to serve. The report is stored even then, and the leader uses it
// to quarantine a node that lacks a feature.
func (s *reportStream) save(ctx context.Context, whole *iapmeshv1.NodeReport) error {
	c := s.server.Controller
	v, err := c.View()
	if err != nil {
		return err
	}
	if whole.GetAuditLogEnd().GetClosed() { // the final report of a node that has stopped
		c.Reports.HearFinal(s.node, whole)
		return nil
	}
	err = cmp.Or(provision.CheckNodeFeatures(v, whole.Features), c.checkEpoch(ctx, whole.Revision))
	if err != nil {
		// Discard the reported revision, because an outdated node may acknowledge revisions that it cannot read.
		whole.Revision, whole.Problem = nil, err.Error()
	}
	c.Reports.Set(s.node, whole)
	return err
}

func (s *reportStream) answer(ctx context.Context, req *iapmeshv1.ReportRequest) *iapmeshv1.ReportResponse {
	c := s.server.Controller
	fresh := c.Source.Load().Keyring.IsControl(s.node) && s.stillLeader(ctx) && !c.Moved()
	resp := &iapmeshv1.ReportResponse{Expired: s.server.expired(s.node), TakesBrief: true,
		Pong: &iapmeshv1.Pong{Nonce: req.Nonce, Revision: state.RevisionProto(c.Source.Revision()),
			LeaderId: c.NodeID, Stale: !fresh}}
	if c.CheckClock() == nil {
		resp.Clock = timestamppb.New(c.Now())
	}
	return resp
}

// stillLeader reports whether a quorum confirms that this node is still the leader.
func (s *reportStream) stillLeader(ctx context.Context) bool {
	ctx, cancel := context.WithTimeout(ctx, quorumTimeout)
	defer cancel()
	return s.server.QuorumRound(ctx) == nil
}
