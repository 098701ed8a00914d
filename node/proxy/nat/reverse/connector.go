package reverse

import (
	"cmp"
	"context"
	"errors"
	"io"
	"log/slog"
	"net"
	"net/netip"
	"os"
	"slices"
	"sync"
	"time"

	"github.com/iapmesh/iapmesh/internal/retrylog"
	"github.com/iapmesh/iapmesh/internal/wait"
)

const (
	// dialWait is the dial timeout. TCP backs off between its own retries, so a new dial detects a recovery
	// sooner.
	dialWait   = 5 * time.Second
	firstPause = 100 * time.Millisecond
	// lastPause is the maximum backoff between dials. It is shorter than the time that a caller on a newly
	// started node waits for the site to connect.
	lastPause = 2 * time.Second

	// The pause between dials grows with the number of failing nodes, so that the total dial rate stays
	// constant.
	pausePerFailing = 100 * time.Millisecond
	maxPause        = 30 * time.Second
	// The pause for silent nodes (nodes that are not reporting to the leader) grows with their number. It ends
	// when the node reports again.
	pausePerSilent = 500 * time.Millisecond
	maxSilentPause = 5 * time.Minute
)

// Connector maintains spare connections from a proxy behind NAT to other nodes. All fields except Silent and
// Patience are required.
type Connector struct {
	// Nodes returns the IDs of the nodes that need connections, and a channel that is closed when the list may
	// have changed. It is also polled every second.
	Nodes func() (ids []string, changed <-chan struct{})
	// Silent reports whether a node has not reported to the leader recently.
	Silent func(node string) bool
	Dial   func(ctx context.Context, node string) (net.Conn, error)
	// Adopt hands a connection to the server for proto, and sends the greeting before that server can write. On
	// error, the caller still owns the connection.
	Adopt func(c net.Conn, proto string, greeting []byte) error
	// AdoptRelayed is like Adopt, for a connection that the node relays on behalf of the given caller address.
	AdoptRelayed func(c net.Conn, proto string, greeting []byte, caller netip.AddrPort) error
	Logger       *slog.Logger
	Patience     time.Duration // added to timeouts; see Node.Patience

	mu    sync.Mutex
	links map[string]*link // by node ID; mu guards the map and the links' fields
	// failing counts the links without a connection, keyed by link.silent. It is guarded by mu.
	failing map[bool]int
}

// State is the status of the connections to one node.
type State struct {
	Node  string
	Err   error     // why there is no connection, or nil if the node has responded
	Since time.Time // when the link last went up or down
}

// link tracks the spare connections to one node.
type link struct {
	State
	stop     context.CancelFunc
	failures retrylog.Streak
	warned   bool // whether the current outage was logged as a warning
	silent   bool
	slots    int // number of goroutines that each hold or dial a connection
	alive    int // number of slots whose connection has received a message
}

var (
	errNotYet  = errors.New("the first attempt is still in progress")
	errSilent  = errors.New("the network has dropped the connection")
	errSurplus = errors.New("the caller is no longer waiting")
)

// States returns the state of each node that needs connections, with disconnected nodes first.
func (k *Connector) States() []State {
	k.mu.Lock()
	defer k.mu.Unlock()
	var failing, connected []State
	for _, l := range k.links {
		if l.Err != nil {
			failing = append(failing, l.State)
		} else {
			connected = append(connected, l.State)
		}
	}
	byNode := func(a, b State) int { return cmp.Compare(a.Node, b.Node) }
	slices.SortFunc(failing, byNode)
	slices.SortFunc(connected, byNode)
	return append(failing, connected...)
}

// fails reports whether the last attempt to connect to a node has failed.
func (k *Connector) fails(node string) bool {
	k.mu.Lock()
	defer k.mu.Unlock()
	l := k.links[node]
	return l != nil && l.Err != nil && !errors.Is(l.Err, errNotYet)
}

// Run maintains the spare connections until ctx is canceled. Connections that were already taken stay open.
func (k *Connector) Run(ctx context.Context) error {
	var slots sync.WaitGroup
	defer slots.Wait()
	for ctx.Err() == nil {
		ids, changed := k.Nodes()
		k.syncLinks(ctx, &slots, ids)
		select {
		case <-changed:
		case <-time.After(time.Second):
		case <-ctx.Done():
		}
	}
	return nil
}

func (k *Connector) syncLinks(ctx context.Context, slots *sync.WaitGroup, ids []string) {
	k.mu.Lock()
	defer k.mu.Unlock()

	links := map[string]*link{}
	k.failing = map[bool]int{}
	for _, id := range ids {
		if links[id] = k.links[id]; links[id] == nil {
			ctx, stop := context.WithCancel(ctx)
			links[id] = &link{State: State{id, errNotYet, time.Now()}, stop: stop}
			k.grow(ctx, slots, links[id], minSpare)
		}
		l := links[id]
		l.silent = k.Silent != nil && k.Silent(id)
		if l.Err != nil {
			k.failing[l.silent]++
		}
	}

	for id, l := range k.links {
		if links[id] == nil {
			l.stop()
		}
	}
	k.links = links
}

// grow starts slots until l has the requested number, up to maxSpare. k.mu must be held.
func (k *Connector) grow(ctx context.Context, slots *sync.WaitGroup, l *link, to int) {
	for ; l.slots < min(to, maxSpare); l.slots++ {
		slots.Go(func() { k.runSlot(ctx, slots, l) })
	}
}

// runSlot maintains one spare connection, and dials a replacement whenever it is taken or fails.
func (k *Connector) runSlot(ctx context.Context, slots *sync.WaitGroup, l *link) {
	retry := wait.Backoff{First: firstPause, Max: lastPause}
	accepted := func() {
		retry.Reset()
		k.mu.Lock()
		defer k.mu.Unlock()
		l.alive++
		k.setState(ctx, l, nil)
		k.grow(ctx, slots, l, minSpare)
	}

	for ctx.Err() == nil {
		waiting, err := k.offer(ctx, l, accepted)

		k.mu.Lock()
		surplus := err != nil && l.slots > minSpare
		switch {
		case ctx.Err() != nil, surplus:
		case err == nil:
			k.grow(ctx, slots, l, minSpare+waiting)
		case l.alive == 0:
			k.setState(ctx, l, err)
			surplus = l.slots > 1 // the node may be overloaded, so allow only one dial at a time
		}
		if surplus {
			l.slots--
		}
		k.mu.Unlock()

		if surplus {
			return
		}
		if err != nil && !errors.Is(err, errSurplus) {
			k.pause(ctx, l, retry.Next())
		}
	}
}

// pause waits between two dials. It recomputes the limit after each step, because the node may have
// recovered.
func (k *Connector) pause(ctx context.Context, l *link, step time.Duration) {
	for waited := step; wait.Sleep(ctx, wait.Jitter(step)) == nil; waited += step {
		if step < lastPause || waited >= k.longestPause(l) {
			return
		}
	}
}

func (k *Connector) longestPause(l *link) time.Duration {
	k.mu.Lock()
	defer k.mu.Unlock()
	similarFailures := k.failing[l.silent]
	if l.silent {
		return min(time.Duration(similarFailures)*pausePerSilent, maxSilentPause)
	}
	return min(time.Duration(similarFailures)*pausePerFailing, maxPause)
}

// setState records a link's latest error. It logs when the link goes up or down, and warns once if the link
// stays down. k.mu must be held.
func (k *Connector) setState(ctx context.Context, l *link, err error) {
	if (err == nil) != (l.Err == nil) {
		l.Since = time.Now()
	}

	switch {
	case err == nil && l.Err != nil:
		l.failures.Reset()
		l.warned = false
		k.Logger.Info("connected to a node", "peer", l.Node)
	case err != nil && !l.warned:
		level := l.failures.Fail(time.Now())
		l.warned = level == slog.LevelWarn
		k.Logger.Log(ctx, level, "cannot connect to a node; retrying", "peer", l.Node, "error", err)
	}
	l.Err = err
}

// offer dials a spare connection and responds to pings until the node takes it. It returns the number of
// callers that are still waiting at the node. The accepted callback must increment l.alive.
func (k *Connector) offer(ctx context.Context, l *link, accepted func()) (waiting int, err error) {
	dialing, cancel := context.WithTimeout(ctx, dialWait+k.Patience)
	c, err := k.Dial(dialing, l.Node)
	cancel()
	if err != nil {
		return 0, err
	}

	stop := context.AfterFunc(ctx, func() { abort(c) })
	question, err := k.answerPings(c, l, accepted)
	adopt := k.Adopt
	if err == nil && (question[0] == passProxy || question[0] == passMesh) {
		var caller netip.AddrPort
		caller, err = readAddress(c)
		adopt = func(c net.Conn, proto string, greeting []byte) error {
			return k.AdoptRelayed(c, proto, greeting, caller)
		}
	}

	if !stop() {
		return 0, ctx.Err()
	}
	if err != nil {
		abort(c)
		return 0, err
	}

	_ = c.SetDeadline(time.Time{}) // if c is closed, the next write fails too
	if err := adopt(c, protocols[question[0]], []byte{yes}); err != nil {
		k.Logger.Debug("cannot use a reverse connection for the protocol that the peer asked for", "peer", l.Node,
			"reason", err)
		_, _ = c.Write([]byte{no}) // if this fails, the caller only waits a little longer
		abort(c)
	} else {
		watch(c)
	}
	return int(question[1]), nil
}

// answerPings responds to pings, and returns the first message that is not a ping.
func (k *Connector) answerPings(c net.Conn, l *link, accepted func()) (question [2]byte, err error) {
	for first := true; err == nil; first = false {
		_ = c.SetDeadline(time.Now().Add(pingTimeout + k.Patience)) // if c is closed, the read fails too
		if _, err = io.ReadFull(c, question[:]); err != nil {
			break
		}

		if first {
			accepted()
			defer k.ended(l)
		}

		switch {
		case question[0] != ping:
			return question, nil
		case !first && k.hasSurplus(l):
			return question, errSurplus
		}
		_, err = c.Write([]byte{yes})
	}
	if errors.Is(err, os.ErrDeadlineExceeded) {
		err = errSilent
	}
	return question, err
}

func (k *Connector) ended(l *link) {
	k.mu.Lock()
	defer k.mu.Unlock()
	l.alive--
}

func (k *Connector) hasSurplus(l *link) bool {
	k.mu.Lock()
	defer k.mu.Unlock()
	return l.slots > minSpare
}
