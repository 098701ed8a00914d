package drain

import (
	"context"
	"sync"
	"sync/atomic"
	"time"

	"github.com/iapmesh/iapmesh/internal/wait"
)

const (
	countEvery = 50 * time.Millisecond
	// retireWithin is how long a retired connection can take to close if it carries no session.
	retireWithin = 6 * time.Second
)

// Forwarder passes on encrypted connections of other nodes, as a relay or a tunnel endpoint does. It cannot
// see which connections carry a session, so it asks their owners to close them. The sessions are what stays.
type Forwarder interface {
	// Retire asks the owners of the open connections to close each one as soon as it is unused. The forwarder
	// still accepts new connections.
	Retire()
	// Retiring returns the number of retired connections that are still open.
	Retiring() int
}

// Sessions lets a stopping proxy wait for its SSH, database, Kubernetes and TCP sessions, and tells them when
// they will be closed.
type Sessions struct {
	own        func() int
	forwarders []Forwarder

	deadline  atomic.Pointer[time.Time]
	announced context.Context // canceled once deadline is set
	announce  context.CancelFunc
}

// NewSessions returns the sessions of a proxy. own counts the sessions that the proxy has authorized itself.
func NewSessions(own func() int, forwarders ...Forwarder) *Sessions {
	s := &Sessions{own: own, forwarders: forwarders}
	s.announced, s.announce = context.WithCancel(context.Background())
	return s
}

// Count returns the number of open sessions. A forwarder's sessions count only once they are retired.
func (s *Sessions) Count() int {
	n := s.own()
	for _, f := range s.forwarders {
		n += f.Retiring()
	}
	return n
}

// Deadline returns when the remaining sessions will be closed. ok is false until Await is called.
func (s *Sessions) Deadline() (at time.Time, ok bool) {
	if deadline := s.deadline.Load(); deadline != nil {
		return *deadline, true
	}
	return time.Time{}, false
}

// Await announces the deadline, and sleeps for delay. It then waits until no session is open, for at most
// timeout. Sessions that begin meanwhile count too.
func (s *Sessions) Await(ctx context.Context, delay, timeout time.Duration) {
	deadline := time.Now().Add(delay + timeout)
	s.deadline.Store(&deadline)
	s.announce()

	if wait.Sleep(ctx, delay) != nil || timeout == 0 {
		return
	}

	ctx, cancel := context.WithDeadline(ctx, deadline)
	defer cancel()
	for ctx.Err() == nil {
		began := time.Now()
		for _, f := range s.forwarders {
			f.Retire()
		}
		for range wait.NowAndTicks(ctx, countEvery) {
			if s.Count() == 0 {
				break
			}
		}

		// After a long wait, sessions may have begun on connections that are not retired yet. A site's only
		// forwarder always gets new connections, so waiting until there are none would never end.
		if time.Since(began) < retireWithin {
			return
		}
	}
}

// Warn calls warn with the time that a session has left: as soon as the deadline is announced, and again five
// minutes and one minute before it. No goroutine runs until then. stop waits for a running call of warn.
func (s *Sessions) Warn(warn func(left time.Duration)) (stop func()) {
	ctx, cancel := context.WithCancel(context.Background())
	var warning sync.WaitGroup
	warning.Add(1)
	unregister := context.AfterFunc(s.announced, func() {
		defer warning.Done()
		s.countDown(ctx, warn)
	})

	return func() {
		cancel()
		if !unregister() {
			warning.Wait()
		}
	}
}

func (s *Sessions) countDown(ctx context.Context, warn func(left time.Duration)) {
	deadline, _ := s.Deadline()
	if left := time.Until(deadline); left > 0 {
		warn(left)
	}

	for _, left := range [...]time.Duration{5 * time.Minute, time.Minute} {
		pause := time.Until(deadline) - left
		if pause < time.Minute { // the previous warning is recent enough
			continue
		}
		if wait.Sleep(ctx, pause) != nil {
			return
		}
		warn(left)
	}
}
