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

	"github.com/iapmesh/iapmesh/internal/wait"
)

const (
	dialWait   = 5 * time.Second // TCP tries less and less often; a new attempt notices sooner
	firstPause = 100 * time.Millisecond
	lastPause  = 2 * time.Second // shorter than a caller waits at a node that has just started

	// While many nodes fail, the pause grows with their number, so that the attempts of all together do not.
	pausePerFailing = 100 * time.Millisecond
	maxPause        = 30 * time.Second
	// The same for silent nodes. The pause ends when the leader hears such a node again.
	pausePerSilent = 500 * time.Millisecond
	maxSilentPause = 5 * time.Minute
)

// Connector keeps spare connections from a proxy behind NAT to other nodes. All fields but Silent and
// Patience are required.
type Connector struct {
	// Nodes returns the ids of the nodes that need connections, and a channel that closes when they may have
	// changed. It is also called each second.
	Nodes func() (ids []string, changed <-chan struct{})
	// Silent reports whether the leader has not heard a node lately.
	Silent func(node string) bool
	Dial   func(ctx context.Context, node string) (net.Conn, error)
	// Adopt gives a connection to the server of a protocol, and sends the greeting before that server can
	// write. After an error the connection is still the caller's.
	Adopt func(c net.Conn, proto string, greeting []byte) error
	// AdoptRelayed is Adopt for a connection that the node has taken for a caller with this address.
	AdoptRelayed func(c net.Conn, proto string, greeting []byte, caller netip.AddrPort) error
	Logger       *slog.Logger
	Patience     time.Duration // see Node

	mu    sync.Mutex
	links map[string]*link // by node id; guarded by mu, and so are their fields
	// How many links have no connection, by link.silent; guarded by mu.
	failing map[bool]int
}

// State is how the connections to one node are.
type State struct {
	Node  string
	Err   error     // why there is none; nil: the node has answered on one
	Since time.Time // since when it is so
}

// link is the connections to one node.
type link struct {
	State
	stop   context.CancelFunc
	silent bool
	slots  int // goroutines, each with a connection or about to have one
	alive  int // of these, those on which the node has asked something
}

var (
	errNotYet  = errors.New("the first attempt is still in progress")
	errSilent  = errors.New("the network has dropped the connection")
	errSurplus = errors.New("the caller is no longer waiting")
)

// States lists the nodes that need connections, those without one first.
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

// Run keeps the connections until ctx ends. Those that were taken go on.
func (k *Connector) Run(ctx context.Context) error {
	var slots sync.WaitGroup
	defer slots.Wait()
	for ctx.Err() == nil {
		ids, changed := k.Nodes()
		k.follow(ctx, &slots, ids)
		select {
		case <-changed:
		case <-time.After(time.Second):
		case <-ctx.Done():
		}
	}
	return nil
}

func (k *Connector) follow(ctx context.Context, slots *sync.WaitGroup, ids []string) {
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

// grow adds slots until there are so many; mu is held.
func (k *Connector) grow(ctx context.Context, slots *sync.WaitGroup, l *link, to int) {
	for ; l.slots < min(to, maxSpare); l.slots++ {
		slots.Go(func() { k.keep(ctx, slots, l) })
	}
}

// keep makes one spare connection after another.
func (k *Connector) keep(ctx context.Context, slots *sync.WaitGroup, l *link) {
	retry := wait.Backoff{First: firstPause, Max: lastPause}
	accepted := func() {
		retry.Reset()
		k.mu.Lock()
		defer k.mu.Unlock()
		l.alive++
		k.note(l, nil)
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
			k.note(l, err)
			surplus = l.slots > 1 // a node that fails may be overloaded: one attempt at a time is enough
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

// pause waits between two attempts. It looks again and again how long: the node may have come back.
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
	alike := k.failing[l.silent]
	if l.silent {
		return min(time.Duration(alike)*pausePerSilent, maxSilentPause)
	}
	return min(time.Duration(alike)*pausePerFailing, maxPause)
}

// note keeps the state of a link, and logs a change; mu is held.
func (k *Connector) note(l *link, err error) {
	switch {
	case err == nil && l.Err != nil:
		l.Since = time.Now()
		k.Logger.Info("connected to a node", "peer", l.Node)
	case err != nil && l.Err == nil:
		l.Since = time.Now()
		fallthrough
	case err != nil && errors.Is(l.Err, errNotYet):
		k.Logger.Warn("no connection to a node: trying again", "peer", l.Node, "error", err)
	}
	l.Err = err
}

// offer makes a connection, and answers on it until it is taken. Then it returns how many more callers wait.
// accepted must count the connection as alive.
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
	_ = c.SetDeadline(time.Time{}) // if it is closed, the next write says so
	if err := adopt(c, protocols[question[0]], []byte{yes}); err != nil {
		k.Logger.Debug("connection not handed over", "peer", l.Node, "reason", err)
		_, _ = c.Write([]byte{no}) // without it, the caller only waits a little longer
		abort(c)
	} else {
		watch(c)
	}
	return int(question[1]), nil
}

// answerPings returns the first question that is no ping.
func (k *Connector) answerPings(c net.Conn, l *link, accepted func()) (question [2]byte, err error) {
	for first := true; err == nil; first = false {
		_ = c.SetDeadline(time.Now().Add(silentFor + k.Patience)) // if it is closed, the read says so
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
