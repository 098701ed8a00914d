// Package drain stops an HTTP server without losing requests.
//
// http.Server.Shutdown alone can lose HTTP/1.1 requests. It drops the first request on a newly accepted
// connection, and it closes a connection right after a response that told the client to keep it alive. A
// client may not retry a POST after that. A Server therefore calls Shutdown only when no client is about to
// use a connection, or when the drain times out.
//
// Hijacked connections, such as WebSockets, are the handler's responsibility. [Sessions] waits for those that
// carry a user's session.
//
// A client must still retry if its TCP handshake races with the closing of the listener, if it reuses an idle
// HTTP/1.1 connection while that is being closed, or if its HTTP/2 request crosses the GOAWAY.
package drain

import (
	"context"
	"crypto/tls"
	"errors"
	"net"
	"net/http"
	"sync"
	"sync/atomic"
	"time"

	"github.com/iapmesh/iapmesh/internal/wait"
)

const (
	grace     = 5 * time.Second // time for in-flight requests to finish
	cutWait   = time.Second     // time for an aborted request to send an error
	pollEvery = 10 * time.Millisecond
)

// Server wraps an http.Server and tracks its connections.
type Server struct {
	http     *http.Server
	listener net.Listener
	conns    sync.Map      // net.Conn to *conn; requests only read it, which is lock-free
	accepted chan struct{} // closed when the server has stopped accepting connections

	begin    sync.Once
	deadline time.Time // when remaining requests are aborted; set by begin
	draining atomic.Bool
}

// conn is the state of one connection.
type conn struct {
	idle atomic.Bool // between requests; false before the first request
}

// New returns a Server for server and its listener. It wraps server.Handler and sets server.ConnState.
func New(server *http.Server, l net.Listener) *Server {
	s := &Server{http: server, listener: l, accepted: make(chan struct{})}
	handler := server.Handler
	server.ConnState = s.track
	server.Handler = http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if s.Draining() && r.Header["Upgrade"] == nil {
			w.Header().Set("Connection", "close") // makes HTTP/2 send GOAWAY
		}
		handler.ServeHTTP(w, r)
	})
	return s
}

func (s *Server) track(c net.Conn, state http.ConnState) {
	switch state {
	case http.StateNew:
		s.conns.Store(c, new(conn))
	case http.StateHijacked, http.StateClosed:
		s.conns.Delete(c)
	case http.StateActive, http.StateIdle:
		if known, ok := s.conns.Load(c); ok {
			known.(*conn).idle.Store(state == http.StateIdle)
		}
	}
}

// Draining reports whether responses should close their connections. The Server handles this for newly
// arriving requests. A handler that has been waiting can check again before it responds.
func (s *Server) Draining() bool { return s.draining.Load() }

// Drain stops accepting connections and makes each response close its connection. It returns when all
// requests have finished and the remaining HTTP/1.1 connections have been unused for idle. It waits at most
// 5s longer than idle, counted from the first call.
func (s *Server) Drain(ctx context.Context, idle time.Duration) {
	s.begin.Do(func() {
		s.deadline = time.Now().Add(idle + grace)
		StopAccepting(s.listener) // must precede any response that makes a client reconnect
		s.draining.Store(true)
	})

	ctx, cancel := context.WithDeadline(ctx, s.deadline)
	defer cancel()
	if wait.For(ctx, s.accepted) != nil {
		return
	}

	lastBusy := time.Now()
	for range wait.NowAndTicks(ctx, pollEvery) {
		busy, reusable := s.inUse()
		if busy {
			lastBusy = time.Now()
		} else if !reusable || time.Since(lastBusy) >= idle {
			return
		}
	}
}

// inUse reports whether any connection is new or has an active request. If not, reusable reports whether
// closing a connection could lose a request that is in transit.
func (s *Server) inUse() (busy, reusable bool) {
	for c, state := range s.conns.Range {
		if !state.(*conn).idle.Load() {
			return true, false
		}
		reusable = reusable || !hasGoAway(c.(net.Conn))
	}
	return false, reusable
}

// hasGoAway reports whether the connection is known to use HTTP/2, where a GOAWAY frame tells the client
// which requests it can retry.
func hasGoAway(c net.Conn) bool {
	secure, ok := c.(*tls.Conn)
	return ok && secure.ConnectionState().NegotiatedProtocol == "h2"
}

// Run calls serve, which must be the http.Server's Serve or ServeTLS for the listener, until ctx is canceled.
// It then drains without waiting for idle connections, and closes all connections. It calls cut when the
// grace period is over, after which the remaining requests have one second to finish.
func (s *Server) Run(ctx context.Context, serve func() error, cut func()) error {
	var err error
	go func() {
		defer close(s.accepted)
		err = serve()
	}()

	select {
	case <-s.accepted:
		if !errors.Is(err, net.ErrClosed) {
			return err
		}
		<-ctx.Done() // open connections are still served
	case <-ctx.Done():
	}

	ctx = context.WithoutCancel(ctx)
	s.Drain(ctx, 0)
	s.shutDown(ctx, s.deadline)
	cut()
	s.shutDown(ctx, time.Now().Add(cutWait))
	s.http.Close()
	<-s.accepted
	if errors.Is(err, net.ErrClosed) || errors.Is(err, http.ErrServerClosed) {
		return nil
	}
	return err
}

func (s *Server) shutDown(ctx context.Context, deadline time.Time) {
	ctx, cancel := context.WithDeadline(ctx, deadline)
	defer cancel()
	_ = s.http.Shutdown(ctx) // requests that miss the deadline are aborted by the caller
}
