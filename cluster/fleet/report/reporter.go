package report

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"math/rand/v2"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"github.com/iapmesh/iapmesh/internal/diag/warn"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/wait"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const (
	// clockStep is how far a node's clock must jump to trigger an extra report.
	clockStep = time.Second
	// spreadPerNode times the number of nodes is the maximum random delay after a stream ends. Without it, all
	// nodes would call the control nodes simultaneously during a leader election.
	spreadPerNode = 300 * time.Microsecond
)

// Reporter is the node's end of the report stream. All function fields are required.
type Reporter struct {
	// Describe returns a new report.
	Describe func() *iapmeshv1.NodeReport
	// Changed returns a channel that is closed when the node has a new view.
	Changed func() <-chan struct{}
	// Answered is called with the leader's response to a report. asked is when the report was created.
	Answered func(asked time.Time, whole *iapmeshv1.NodeReport, answer *iapmeshv1.ReportResponse)
	// Leader returns the leader's ID as learned from other sources, or "" if it is unknown.
	Leader func() string
	// Nodes returns the number of nodes in the mesh.
	Nodes func() int
	Now   func() time.Time
	// Control makes the node report every second, because a control node uses the responses to determine the
	// age of its view.
	Control bool
	// Patience, if nonzero, overrides AnswerWithin as the response timeout.
	Patience time.Duration
}

// Run sends reports to one control node until the stream breaks, and always returns an error. It is a
// leaderclient.Func.
func (r Reporter) Run(ctx context.Context, c iapmeshv1.MeshServiceClient, o ...grpc.CallOption) error {
	err := r.run(ctx, c, o)
	_ = wait.Sleep(ctx, rand.N(time.Duration(r.Nodes())*spreadPerNode+1)) //nolint:gosec // no secret
	return err
}

func (r Reporter) run(ctx context.Context, c iapmeshv1.MeshServiceClient, o []grpc.CallOption) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	rpc, err := c.Report(ctx, o...)
	if err != nil {
		return err
	}
	s := &stream{Reporter: r, rpc: rpc, cancel: cancel, hint: r.Leader(), ended: make(chan struct{}),
		answers: make(chan *iapmeshv1.ReportResponse, 1), prompted: make(chan struct{}, 1)}
	go s.receive(ctx)
	err = s.send()
	cancel()
	<-s.ended // gRPC may write the trailer, which names the leader, until Recv fails
	if err != nil {
		return err
	}
	return s.broken
}

// stream is an open report stream to one leader.
type stream struct {
	Reporter
	rpc      grpc.BidiStreamingClient[iapmeshv1.ReportRequest, iapmeshv1.ReportResponse]
	cancel   func()
	answers  chan *iapmeshv1.ReportResponse
	prompted chan struct{}
	ended    chan struct{} // closed once broken is set
	broken   error

	nonce    uint64
	answer   *iapmeshv1.ReportResponse // the last response; nil before the first
	rest     []byte                    // encodeRest of the last full report
	revision *iapmeshv1.Revision       // revision in the last report
	asked    time.Time                 // when the last report was created, according to Now
	sent     time.Time                 // the same instant on the monotonic clock
	hint     string                    // the last result of Leader
}

// receive reads continuously, so that an idle node notices immediately when the stream ends.
func (s *stream) receive(ctx context.Context) {
	defer close(s.ended)
	for {
		m, err := s.rpc.Recv()
		if err != nil {
			s.broken = err
			return
		}
		if m.Prompt {
			wait.Signal(s.prompted)
			continue
		}
		select {
		case s.answers <- m:
		case <-ctx.Done():
		}
	}
}

// send sends reports until the stream breaks, in which case it returns nil, or another error occurs.
func (s *stream) send() error {
	ticker := time.NewTicker(LookEvery)
	defer ticker.Stop()
	for force := true; ; {
		changed := s.Changed()
		if open, err := s.reportIfDue(force); !open {
			return err
		}

		select {
		case <-s.ended:
			return nil
		case <-changed:
			force = true
		case <-s.prompted:
			force = true
		case <-ticker.C:
			force = s.Control
			if s.replaced() {
				return fault.New(fault.Unavailable, "report: node %s leads now", s.hint)
			}
		}
	}
}

// replaced reports whether the node has just learned of a different leader. The old leader's machine may be
// gone without closing the stream.
func (s *stream) replaced() bool {
	before := s.hint
	s.hint = s.Leader()
	return s.hint != before && s.hint != "" && s.hint != s.answer.GetPong().GetLeaderId()
}

// reportIfDue sends a report if force is true or a report is due, and waits for the response.
func (s *stream) reportIfDue(force bool) (open bool, err error) {
	asked, sent, whole := s.Now(), time.Now(), s.Describe()
	warn.LimitReport(whole)
	rest, err := encodeRest(whole)
	if err != nil {
		return false, fmt.Errorf("report: %w", err)
	}

	req := &iapmeshv1.ReportRequest{Nonce: s.nonce + 1, TakesPrompts: true}
	switch {
	case s.answer == nil || !bytes.Equal(rest, s.rest):
		req.Report = whole
	case force || !proto.Equal(whole.Revision, s.revision) || s.due(asked, sent):
		req.Brief = briefOf(whole)
	default:
		return true, nil
	}

	s.nonce, s.rest, s.revision, s.asked, s.sent = req.Nonce, rest, whole.Revision, asked, sent
	watchdog := time.AfterFunc(cmp.Or(s.Patience, AnswerWithin), s.cancel)
	defer watchdog.Stop()
	_ = s.rpc.Send(req) // if Send fails, Recv returns the reason
	select {
	case s.answer = <-s.answers:
		s.Answered(asked, whole, s.answer)
		return true, nil
	case <-s.ended:
		return false, nil
	}
}

// due reports whether waiting for the next check would exceed IdleEvery, or the node's clock has jumped.
func (s *stream) due(asked, sent time.Time) bool {
	passed := sent.Sub(s.sent)
	return passed > IdleEvery-LookEvery/2 || (asked.Round(0).Sub(s.asked.Round(0))-passed).Abs() >= clockStep
}
