package drain_test

import (
	"bufio"
	"context"
	"errors"
	"io"
	"net"
	"net/http"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/iapmesh/iapmesh/node/proxy/drain"
)

// pipeListener is an in-memory listener, which lets the fake time of a synctest bubble advance.
type pipeListener struct {
	conns  chan net.Conn
	closed chan struct{}
	once   sync.Once
}

func (p *pipeListener) Accept() (net.Conn, error) {
	select {
	case c := <-p.conns:
		return c, nil
	case <-p.closed:
		return nil, net.ErrClosed
	}
}

func (p *pipeListener) Close() error {
	p.once.Do(func() { close(p.closed) })
	return nil
}

func (*pipeListener) Addr() net.Addr { return &net.UnixAddr{Name: "pipe"} }

// get sends a request and reads the response. The server starts the response immediately and finishes it
// after takes.
func get(c net.Conn, takes time.Duration) error {
	if _, err := io.WriteString(c, "GET /"+takes.String()+" HTTP/1.1\r\nHost: a\r\n\r\n"); err != nil {
		return err
	}

	res, err := http.ReadResponse(bufio.NewReader(c), nil)
	if err != nil {
		return err
	}
	defer res.Body.Close()
	_, err = io.Copy(io.Discard, res.Body)
	return err
}

func TestDrainWaitsForRequestsAndIdleConnections(t *testing.T) {
	t.Parallel()
	const s = time.Second
	// In each step, the client pauses and then sends a request with the given duration.
	type step struct{ pause, takes time.Duration }
	for name, tc := range map[string]struct {
		steps []step // the first step starts before the server drains
		idle  time.Duration
		want  time.Duration // time until the server has stopped
		cut   bool
	}{
		"an idle connection":                 {steps: []step{{}}, idle: 3 * s, want: 3 * s},
		"an idle connection, no time for it": {steps: []step{{}}},
		"its last request ends the wait":     {steps: []step{{}, {pause: 2 * s}}, idle: 3 * s, want: 2 * s},
		"a new connection":                   {steps: []step{{pause: 4 * s}}, want: 4 * s},
		"idle counts from the last answer":   {steps: []step{{takes: 4 * s}, {pause: 2 * s}}, idle: 3 * s, want: 6 * s},
		"a request without end":              {steps: []step{{takes: time.Hour}}, idle: 3 * s, want: 8 * s, cut: true},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				l := &pipeListener{conns: make(chan net.Conn), closed: make(chan struct{})}
				requests, cut := context.WithCancel(t.Context())
				defer cut()
				plain := &http.Server{Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
					takes, _ := time.ParseDuration(r.URL.Path[1:])
					_ = http.NewResponseController(w).Flush()
					select {
					case <-time.After(takes):
					case <-requests.Done():
						panic(http.ErrAbortHandler)
					}
				})}

				server := drain.New(plain, l)
				running, stop := context.WithCancel(t.Context())
				stopped, answered := make(chan error), make(chan error, 1)
				go func() { stopped <- server.Run(running, func() error { return plain.Serve(l) }, cut) }()

				client, accepted := net.Pipe()
				defer client.Close()
				l.conns <- accepted
				go func() {
					var err error
					for _, step := range tc.steps {
						time.Sleep(step.pause)
						err = errors.Join(err, get(client, step.takes))
					}
					answered <- err
				}()
				synctest.Wait()

				began := time.Now()
				server.Drain(t.Context(), tc.idle)
				stop()
				if err := <-stopped; err != nil {
					t.Errorf("Run failed: %v", err)
				}
				if took := time.Since(began); took < tc.want || took > tc.want+s/10 {
					t.Errorf("the server stopped after %s, want %s", took, tc.want)
				}
				if err := <-answered; (err != nil) != tc.cut {
					t.Errorf("the client got the error %v; want one: %v", err, tc.cut)
				}
			})
		})
	}
}

func TestRunReturnsTheErrorOfItsListener(t *testing.T) {
	t.Parallel()
	broken := errors.New("broken")
	server := drain.New(&http.Server{}, &pipeListener{closed: make(chan struct{})})
	if err := server.Run(t.Context(), func() error { return broken }, func() {}); !errors.Is(err, broken) {
		t.Errorf("Run: got error %v, want %v", err, broken)
	}
}
