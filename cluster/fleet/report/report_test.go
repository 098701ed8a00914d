package report_test

import (
	"context"
	"errors"
	"io"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/iapmesh/iapmesh/cluster/fleet/report"
	"github.com/iapmesh/iapmesh/internal/fault"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// link simulates the report stream between a node's Reporter and the leader, and plays the leader's side.
type link struct {
	iapmeshv1.MeshServiceClient
	grpc.ClientStream
	t     *testing.T
	ctx   context.Context
	down  chan *iapmeshv1.ReportResponse
	ended chan error

	mu           sync.Mutex
	unresponsive bool // the leader sends no responses
	expander     report.Expander
	whole, brief int
	sessions     uint64
	index        uint64
	offset       time.Duration
	leader       string
	changed      chan struct{}
}

func connect(t *testing.T, control bool) *link {
	l := &link{t: t, leader: "a", down: make(chan *iapmeshv1.ReportResponse, 2),
		ended: make(chan error, 1), changed: make(chan struct{})}
	r := report.Reporter{
		Control: control, Nodes: func() int { return 0 },
		Describe: func() (r *iapmeshv1.NodeReport) {
			l.withLock(func() { r = l.describe() })
			return r
		},
		Changed: func() (c <-chan struct{}) {
			l.withLock(func() { c = l.changed })
			return c
		},
		Leader: func() (id string) {
			l.withLock(func() { id = l.leader })
			return id
		},
		Now: func() (now time.Time) {
			l.withLock(func() { now = time.Now().Add(l.offset) })
			return now
		},
		Answered: func(_ time.Time, _ *iapmeshv1.NodeReport, answer *iapmeshv1.ReportResponse) {
			if answer.Pong == nil {
				t.Error("Answered was called for a prompt without a Pong, want calls only for real answers")
			}
		},
	}

	go func() { l.ended <- r.Run(t.Context(), l) }()
	l.expect("at the start", 0, 1, 0)
	return l
}

func (l *link) withLock(f func()) {
	l.mu.Lock()
	defer l.mu.Unlock()
	f()
}

func (l *link) describe() *iapmeshv1.NodeReport {
	return &iapmeshv1.NodeReport{Version: "v1", Sessions: l.sessions, Revision: &iapmeshv1.Revision{Index: l.index},
		Clock: timestamppb.New(time.Now().Add(l.offset)), ViewAgeMs: uint64(time.Now().Second())}
}

func (l *link) Report(
	ctx context.Context, _ ...grpc.CallOption,
) (grpc.BidiStreamingClient[iapmeshv1.ReportRequest, iapmeshv1.ReportResponse], error) {
	l.ctx = ctx
	return l, nil
}

func (l *link) Send(req *iapmeshv1.ReportRequest) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	if req.Report != nil {
		l.whole++
	} else {
		l.brief++
	}

	if size := proto.Size(req); req.Report == nil && size > 40 {
		l.t.Errorf("a brief report has %d bytes, want at most 40", size)
	}
	got, err := l.expander.Expand(proto.CloneOf(req))
	if err != nil || !proto.Equal(got, l.describe()) {
		l.t.Errorf("the leader expanded the report to %v (error %v), want the node's report %v", got, err, l.describe())
	} else {
		got.Version = "shortened by the leader"
	}

	if !l.unresponsive {
		l.down <- &iapmeshv1.ReportResponse{Pong: &iapmeshv1.Pong{LeaderId: "a"}}
	}
	return nil
}

func (l *link) Recv() (*iapmeshv1.ReportResponse, error) {
	select {
	case m, open := <-l.down:
		if !open {
			return nil, io.EOF
		}
		return m, nil
	case <-l.ctx.Done():
		return nil, l.ctx.Err()
	}
}

// expect lets time pass, then checks how many full and brief reports were sent since the previous call.
func (l *link) expect(when string, after time.Duration, whole, brief int) {
	l.t.Helper()
	time.Sleep(after)
	synctest.Wait()

	l.mu.Lock()
	defer l.mu.Unlock()
	if l.whole != whole || l.brief != brief {
		l.t.Errorf("%s: the node sent %d full and %d brief reports, want %d and %d", when, l.whole, l.brief, whole, brief)
	}
	l.whole, l.brief = 0, 0
}

func TestReporterSendsFullOrBriefReportsAsNeeded(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		l := connect(t, false)
		l.expect("idle", time.Minute, 0, 12)

		l.withLock(func() { l.sessions++ })
		l.expect("after a change", time.Second, 1, 0)

		l.withLock(func() {
			l.index++
			close(l.changed)
			l.changed = make(chan struct{})
		})
		l.expect("after a commit", 0, 0, 1)

		l.withLock(func() { l.index++ })
		l.expect("after a commit that came with a tick", time.Second, 0, 1)

		l.down <- &iapmeshv1.ReportResponse{Prompt: true}
		l.expect("after a prompt", 0, 0, 1)

		for _, step := range []time.Duration{time.Minute, -time.Hour} {
			l.withLock(func() { l.offset += step })
			l.expect("after a step of the clock", time.Second, 0, 1)
		}
		l.expect("idle again", 4*time.Second, 0, 0)

		connect(t, true).expect("a control node", 10*time.Second, 0, 10)
	})
}

func TestIdleNodeDetectsLossOfLeader(t *testing.T) {
	t.Parallel()
	for name, tc := range map[string]struct {
		happens func(*link)
		after   time.Duration
		is      func(error) bool
	}{
		"the stream ends": {func(l *link) { close(l.down) }, 0, func(err error) bool { return errors.Is(err, io.EOF) }},
		"another one leads": {func(l *link) { l.leader = "b" }, report.LookEvery,
			func(err error) bool { return fault.Is(err, fault.Unavailable) }},
		"no answer": {func(l *link) { l.unresponsive = true }, report.IdleEvery + report.AnswerWithin,
			func(err error) bool { return errors.Is(err, context.Canceled) }},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				l, began := connect(t, false), time.Now()
				l.withLock(func() { tc.happens(l) })
				if err := <-l.ended; !tc.is(err) || time.Since(began) != tc.after {
					t.Errorf("Run returned after %v with error %v, want this case's error after %v",
						time.Since(began), err, tc.after)
				}
			})
		})
	}
}

func TestExpandRejectsBriefReportWithoutPriorFullReport(t *testing.T) {
	t.Parallel()
	var e report.Expander
	if _, err := e.Expand(&iapmeshv1.ReportRequest{Brief: &iapmeshv1.BriefReport{}}); !fault.Is(err, fault.Invalid) {
		t.Errorf("Expand of a brief report before any full report: got error %v, want Invalid", err)
	}
}
