package upstream

import (
	"context"
	"errors"
	"maps"
	"net"
	"slices"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/iapmesh/iapmesh/internal/wait"
)

const (
	keepAliveAfter = 30 * time.Second // idle time before TCP normally probes a connection

	slowCheck     = 2 * time.Second // how long a health check may take before its server is suspected
	confirmRounds = 4               // consecutive dials that must go unanswered
	maxRounds     = 12              // after that, only another failure renews the suspicion
	confirmEvery  = 2 * time.Second
	// silentFor is how long a connection must have received nothing. It is shorter than the rounds, in which
	// any reachable machine answers several keep-alive probes.
	silentFor = 5 * time.Second
	// deadFor is how long dials fail at once after connections were closed. A transport repeats a GET on a new
	// connection, and would otherwise wait for the same server again.
	deadFor = 2 * time.Second
)

var errDead = errors.New("its machine has stopped responding, even on open connections")

// watchdog closes the HTTP connections to a server whose machine has vanished, so that their requests fail
// over or fail instead of waiting for the route's timeout.
//
// A failed dial or a slow health check proves little: an overloaded or draining server may still be working
// on its requests. The watchdog therefore closes a connection only if new connections go unanswered and the
// server's kernel also stops acknowledging that connection. It costs nothing until a server is suspected.
//
// A nil watchdog watches nothing.
type watchdog struct {
	probe func(context.Context) error // opens and closes a TCP connection

	confirming atomic.Bool
	dead       atomic.Int32 // positive for deadFor after connections were closed

	mu    sync.Mutex
	conns map[*watchedConn]struct{}
}

// watchedConn is an open connection that a watchdog knows.
type watchedConn struct {
	*net.TCPConn
	watchdog *watchdog
}

func (c *watchedConn) Close() error {
	c.watchdog.mu.Lock()
	delete(c.watchdog.conns, c)
	c.watchdog.mu.Unlock()

	return c.TCPConn.Close()
}

// watch returns the connection to use in place of c.
func (w *watchdog) watch(c net.Conn) net.Conn {
	tcp, ok := c.(*net.TCPConn)
	if w == nil || !ok {
		return c
	}
	watched := &watchedConn{tcp, w}

	w.mu.Lock()
	defer w.mu.Unlock()
	if w.conns == nil {
		w.conns = map[*watchedConn]struct{}{}
	}
	w.conns[watched] = struct{}{}
	return watched
}

func (w *watchdog) open() []*watchedConn {
	w.mu.Lock()
	defer w.mu.Unlock()
	return slices.Collect(maps.Keys(w.conns))
}

// isDead reports whether the watchdog has just closed connections.
func (w *watchdog) isDead() bool { return w != nil && w.dead.Load() > 0 }

// suspect starts to find out whether the machine has vanished.
func (w *watchdog) suspect() {
	if w == nil || !w.confirming.CompareAndSwap(false, true) {
		return
	}

	go func() {
		defer w.confirming.Store(false)
		w.confirm()
	}()
}

func (w *watchdog) confirm() {
	if len(w.open()) == 0 || w.answersDial() {
		return
	}

	// A connection whose request was acknowledged has nothing to retransmit, so let TCP probe it.
	defer w.setKeepAlive(net.KeepAliveConfig{Enable: true, Idle: keepAliveAfter})
	for round := 2; round <= maxRounds && len(w.open()) > 0; round++ {
		w.setKeepAlive(net.KeepAliveConfig{Enable: true, Idle: time.Second, Interval: time.Second, Count: 30})
		if w.answersDial() {
			return
		}
		if round >= confirmRounds {
			w.closeUnacknowledged()
		}
	}
}

func (w *watchdog) closeUnacknowledged() {
	lost := slices.DeleteFunc(w.open(), func(c *watchedConn) bool { return !isUnacknowledged(c.TCPConn) })
	if len(lost) == 0 {
		return
	}

	w.dead.Add(1)
	time.AfterFunc(deadFor, func() { w.dead.Add(-1) })
	for _, c := range lost {
		_ = c.SetLinger(0) // otherwise the kernel could still deliver a request that has failed
		_ = c.Close()
	}
}

// answersDial reports whether the machine accepts or refuses a connection. If not, it takes confirmEvery.
func (w *watchdog) answersDial() bool {
	ctx, cancel := context.WithTimeout(context.Background(), confirmEvery)
	defer cancel()
	if isAnswer(w.probe(ctx)) {
		return true
	}

	_ = wait.Sleep(ctx, confirmEvery) // "no route to host" can be reported at once
	return false
}

// isAnswer reports whether the result of a dial shows that the machine is running.
func isAnswer(dialErr error) bool { return dialErr == nil || errors.Is(dialErr, syscall.ECONNREFUSED) }

func (w *watchdog) setKeepAlive(config net.KeepAliveConfig) {
	for _, c := range w.open() {
		_ = c.SetKeepAliveConfig(config) // the connection may have been closed
	}
}
