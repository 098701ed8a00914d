package control_test

import (
	"context"
	"io"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/iapmesh/iapmesh/internal/fault"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// process is a fake node process on the Report stream. It sends one report after each response.
type process struct {
	grpc.ServerStream
	t     testing.TB
	ctx   context.Context
	kill  func()
	in    chan *iapmeshv1.ReportRequest
	out   chan *iapmeshv1.ReportResponse
	ended chan error

	started time.Time
}

func (w *fixture) process(j *joiner) *process {
	p := &process{t: w.t, in: make(chan *iapmeshv1.ReportRequest, 1),
		out: make(chan *iapmeshv1.ReportResponse, 1), ended: make(chan error, 1)}
	p.ctx, p.kill = context.WithCancel(w.t.Context())
	go func() { p.ended <- w.server(callerIs(j), nil).Report(p) }()
	return p
}

func (p *process) Context() context.Context { return p.ctx }

func (p *process) Send(m *iapmeshv1.ReportResponse) error {
	p.out <- m
	return nil
}

func (p *process) Recv() (*iapmeshv1.ReportRequest, error) {
	select {
	case m := <-p.in:
		return m, nil
	case <-p.ctx.Done():
		return nil, io.EOF
	}
}

func (p *process) sendReport() {
	p.in <- &iapmeshv1.ReportRequest{Report: &iapmeshv1.NodeReport{StartedAt: timestamppb.New(p.started)}}
}

// awaitResponse waits for the response to the last report, or for the error that ends the stream. It skips
// prompts.
func (p *process) awaitResponse() error {
	p.t.Helper()
	for {
		select {
		case m := <-p.out:
			if !m.Prompt {
				return nil
			}
		case err := <-p.ended:
			return err
		}
	}
}

func TestOnlyOneProcessCanReportAsNode(t *testing.T) {
	t.Parallel()
	w := start(t)
	node := w.joined(w.boot, "px", "eu-west")

	first := w.process(node)
	first.sendReport()
	must.Do(t, first.awaitResponse())

	second := w.process(node)
	second.sendReport()
	refused := make(chan error, 1)
	go func() { refused <- second.awaitResponse() }()
	var err error
	for reports := 0; err == nil; reports++ { // the first process is alive, and reports again after each response
		select {
		case err = <-refused:
			if reports < 2 {
				t.Errorf("the second process was refused after %d reports of the first, want at least 2 because earlier ones may have been in flight",
					reports)
			}
		default:
			first.sendReport()
			must.Do(t, first.awaitResponse())
		}
	}
	wantKind(t, "a second process", err, fault.Conflict,
		"another process is running as this node, at 192.0.2.7 since ")

	first.kill() // after a normal restart, the next process need not wait
	must.Do(t, first.awaitResponse())
	next := w.process(node)
	next.sendReport()
	must.Do(t, next.awaitResponse())

	// After a power cut, the old stream stays open but silent, so the next process has to wait briefly.
	after := w.process(node)
	after.sendReport()
	must.Do(t, after.awaitResponse())
	next.sendReport()
	wantKind(t, "the first, which was only slow", next.awaitResponse(), fault.Conflict,
		"another process is running as this node")
}

// When two processes of one node connect to a new leader at the same time, the process that started first
// wins, as it did before the election.
func TestNewLeaderPrefersProcessThatStartedFirst(t *testing.T) {
	t.Parallel()
	w := start(t)
	node := w.joined(w.boot, "px", "eu-west")
	started := w.clock.now()
	copied, original, later := w.process(node), w.process(node), w.process(node)
	copied.started, original.started, later.started = started.Add(time.Hour), started, started.Add(-time.Hour)

	copied.sendReport()
	must.Do(t, copied.awaitResponse())
	original.sendReport()
	must.Do(t, original.awaitResponse())
	copied.sendReport()
	wantKind(t, "the copy", copied.awaitResponse(), fault.Conflict, "another process is running as this node")

	w.clock.advance(time.Minute) // from now on the original keeps its place, whatever start time another process claims
	later.sendReport()
	refused := make(chan error, 1)
	go func() { refused <- later.awaitResponse() }()
	for {
		select {
		case err := <-refused:
			wantKind(t, "one that claims to be older", err, fault.Conflict, "another process is running as this node")
			return
		default:
			original.sendReport()
			must.Do(t, original.awaitResponse())
		}
	}
}
