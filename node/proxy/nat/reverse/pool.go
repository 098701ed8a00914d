package reverse

import (
	"cmp"
	"context"
	"errors"
	"io"
	"maps"
	"net"
	"sync"
	"sync/atomic"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/wait"
)

const (
	// maxHeld limits the spare connections held for one proxy. It leaves room for some dead connections.
	maxHeld = 2 * maxSpare
	// replaceWait is how long callers wait for a proxy that has lost its last connection. After that, they fail
	// immediately, so that requests go to another proxy.
	replaceWait = time.Second
)

// Pool holds the spare connections of dial-out proxies. The zero value is ready to use.
type Pool struct {
	Patience time.Duration // added to timeouts; see Node.Patience

	mu      sync.Mutex
	proxies map[string]*spares // by node id; guarded by mu
}

// spares holds the spare connections of one proxy.
type spares struct {
	offered chan net.Conn
	held    atomic.Int32              // connections held, including those awaiting a response
	waiting atomic.Int32              // callers waiting for a connection
	lostAt  atomic.Pointer[time.Time] // time of the first failure since the last success, or nil
	heardAt atomic.Pointer[time.Time] // time of the proxy's last yes response, or nil

	answerWait time.Duration

	mu            sync.Mutex
	arrivalCtx    context.Context // lazily created by arrival; guarded by mu
	signalArrival context.CancelFunc
}

// connected reports whether the proxy has a spare connection, or is about to replace its last one. In all
// methods of spares, the extraWait argument is added to replaceWait.
func (s *spares) connected(extraWait time.Duration) bool {
	if s.held.Load() > 0 {
		return true
	}
	lastHeard := s.heardAt.Load()
	return lastHeard != nil && !s.gone(extraWait) && time.Since(*lastHeard) < pingEvery+s.answerWait+replaceWait
}

// arrival returns a context that is canceled when the next spare connection arrives.
func (s *spares) arrival() context.Context {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.arrivalCtx == nil {
		s.arrivalCtx, s.signalArrival = context.WithCancel(context.Background())
	}
	return s.arrivalCtx
}

func (s *spares) arrived() {
	s.lostAt.Store(nil)
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.arrivalCtx != nil {
		s.signalArrival()
		s.arrivalCtx = nil
	}
}

func (p *Pool) of(node string) *spares {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.proxies == nil {
		p.proxies = map[string]*spares{}
	}
	if p.proxies[node] == nil {
		p.proxies[node] = &spares{offered: make(chan net.Conn), answerWait: answerWait + p.Patience}
	}
	return p.proxies[node]
}

func (p *Pool) forget(former func(node string) bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	maps.DeleteFunc(p.proxies, func(node string, _ *spares) bool { return former(node) })
}

// Run accepts spare connections until ctx is canceled. Connections that were already taken stay open. nodeOf
// returns the ID of the proxy at the other end of a connection, or "" if that proxy is no longer trusted.
func (p *Pool) Run(ctx context.Context, l net.Listener, nodeOf func(net.Conn) string) error {
	var holding sync.WaitGroup
	defer holding.Wait()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	context.AfterFunc(ctx, func() { l.Close() })

	for {
		c, err := l.Accept()
		if ctx.Err() != nil && err != nil {
			return nil
		}
		if err != nil {
			return fault.New(fault.Internal, "accept a spare connection: %w", err)
		}

		node := nodeOf(c)
		if node == "" {
			abort(c)
			continue
		}

		s := p.of(node)
		if s.held.Add(1) > maxHeld {
			s.held.Add(-1)
			abort(c)
			continue
		}

		s.arrived()
		holding.Go(func() { s.hold(ctx, c) })
	}
}

// hold offers a connection to callers, and pings it until a caller takes it. The first ping tells the proxy
// that its certificate was accepted.
func (s *spares) hold(ctx context.Context, c net.Conn) {
	select {
	case s.offered <- c: // a caller is waiting
		return
	default:
	}
	for s.ask(ctx, c, []byte{ping, 0}) == nil {
		select {
		case s.offered <- c:
			return
		case <-ctx.Done():
		case <-time.After(pingEvery):
		}
	}
	s.held.Add(-1)
}

var errRefused = errors.New("it is not accepting these connections: it is starting or stopping")

// ask sends a message and waits for the response. It closes the connection unless the response is yes.
func (s *spares) ask(ctx context.Context, c net.Conn, question []byte) error {
	stop := context.AfterFunc(ctx, func() { abort(c) })
	var answer [1]byte
	err := cmp.Or(ctx.Err(), c.SetDeadline(time.Now().Add(s.answerWait)))
	if err == nil {
		_, err = c.Write(question)
	}
	if err == nil {
		_, err = io.ReadFull(c, answer[:])
	}

	switch {
	case !stop():
		return ctx.Err() // cancellation is not a failure of the proxy
	case err == nil && answer[0] == yes:
		s.lostAt.Store(nil)
		s.heardAt.Store(new(time.Now()))
		_ = c.SetDeadline(time.Time{}) // if c is closed, the next read fails too
		return nil
	case err == nil:
		err = errRefused
	}

	s.lost()
	abort(c)
	return err
}

func (s *spares) lost() { s.lostAt.CompareAndSwap(nil, new(time.Now())) }

// gone reports whether the proxy has been disconnected for so long that callers should stop waiting for it.
func (s *spares) gone(extraWait time.Duration) bool {
	at := s.lostAt.Load()
	return at != nil && s.held.Load() == 0 && time.Since(*at) >= replaceWait+extraWait
}

var errNoSpare = fault.New(fault.Unavailable, "it dials out, and has no connection to this node")

// take claims a spare connection. The msgType argument is the message type to send, and payload is appended
// to the message.
func (s *spares) take(
	ctx context.Context, extraWait time.Duration, msgType byte, payload ...byte,
) (net.Conn, error) {
	for ctx.Err() == nil && !s.gone(extraWait) {
		c := s.next(ctx)
		if c == nil {
			continue
		}
		err := s.ask(ctx, c, append([]byte{msgType, byte(min(s.waiting.Load(), maxSpare))}, payload...))
		s.held.Add(-1)
		switch {
		case err == nil:
			watch(c)
			return c, nil
		case errors.Is(err, errRefused):
			return nil, fault.Wrap(fault.Unavailable, err)
		}
	}
	if errors.Is(ctx.Err(), context.DeadlineExceeded) {
		s.lost()
	}
	return nil, errNoSpare
}

// next waits briefly for a spare connection, and returns nil if none arrives.
func (s *spares) next(ctx context.Context) net.Conn {
	s.waiting.Add(1)
	defer s.waiting.Add(-1)
	select {
	case c := <-s.offered:
		return c
	case <-ctx.Done():
	case <-time.After(wait.Jitter(replaceWait / 4)):
	}
	return nil
}
