package entrance

import (
	"context"
	"crypto/ed25519"
	"crypto/tls"
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"net/netip"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/iapmesh/iapmesh/internal/feature"
	"github.com/iapmesh/iapmesh/internal/wait"
	"github.com/iapmesh/iapmesh/keyring"
)

const (
	// How many attempts to connect to one node run at a time. Its port takes 64 handshakes from one address,
	// and then ends the oldest: callers must not end those that this proxy makes for itself.
	siteDials      = 24
	anonymousDials = 8

	nextNodeAfter = 3 * time.Second  // how long to wait for one of several control nodes
	leaveWithin   = 10 * time.Second // moveWithin, and the time that a site gives its requests
)

// passage is one connection of a caller.
type passage struct {
	*tls.Conn
	end context.CancelFunc
	// Whose key the caller has proved to hold, if its certificate is right; empty: it has none.
	node string
	key  ed25519.PublicKey

	source netip.Addr // zero: it is not TCP

	site    atomic.Bool  // it is a trusted site
	passing atomic.Bool  // it has got the answer accepted
	closed  atomic.Bool  // by the caller, and all that it has sent was passed on
	bytes   atomic.Int64 // passed on while it was no site
	unbind  func()       // undoes the last classify; guarded by Server.mu

	writing sync.Mutex // held for one frame
}

// Close ends the passage without waiting: the gate calls it.
func (p *passage) Close() error {
	p.end()
	return nil
}

// Pass serves a connection of the port for users that has negotiated Proto, until it or ctx ends.
func (s *Server) Pass(ctx context.Context, c *tls.Conn) {
	ctx, end := context.WithCancel(ctx)
	defer end()
	context.AfterFunc(ctx, func() { abort(c) })
	from, _ := netip.ParseAddrPort(c.RemoteAddr().String()) // without one, no --cidr admits the caller
	p := &passage{Conn: c, end: end, source: from.Addr()}
	if chain := c.ConnectionState().PeerCertificates; len(chain) > 0 {
		if id, err := keyring.ParseID(chain[0]); err == nil {
			p.node = id.Node
			p.key, _ = chain[0].PublicKey.(ed25519.PublicKey)
		}
	}
	s.add(p)
	defer s.remove(p)
	_ = c.SetReadDeadline(time.Now().Add(openWait)) // if it is closed, the read says so
	id, err := readText(c)
	if err != nil {
		s.attempts.WithLabelValues("invalid").Inc()
		return
	}
	_ = c.SetReadDeadline(time.Time{})
	node, result := s.connect(ctx, p, id)
	if node != nil {
		context.AfterFunc(ctx, func() { abort(node) })
	}
	if s.answer(p, result) {
		s.config.Watch(socket(c))
		s.config.Watch(socket(node))
		p.splice(node)
	}
}

// answer reports whether the caller was accepted. Whoever switches the entrance off or stops the proxy either
// sees the passage as passing, or is seen here.
func (s *Server) answer(p *passage, result answer) bool {
	p.writing.Lock() // no frame may come first
	defer p.writing.Unlock()
	s.mu.Lock()
	if _, now := s.state(); result == accepted {
		result = now
	}
	p.passing.Store(result == accepted)
	s.mu.Unlock()
	label, _ := result.meaning()
	s.attempts.WithLabelValues(label).Inc()
	_, err := p.Write([]byte{byte(result)})
	return err == nil && result == accepted
}

// state returns the nodes, and accepted if the proxy passes connections on now; mu is held.
func (s *Server) state() (*keyring.Snapshot, answer) {
	nodes, on := s.config.View()
	switch {
	case nodes == nil || s.leaving:
		return nil, notReady
	case !on:
		return nil, off
	}
	return nodes, accepted
}

func (s *Server) add(p *passage) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.passages[p] = struct{}{}
	nodes, _ := s.config.View()
	s.classify(p, nodes)
}

func (s *Server) remove(p *passage) {
	s.mu.Lock()
	defer s.mu.Unlock()
	delete(s.passages, p)
	p.unbind()
}

// classify bounds a caller unless it is a trusted site at an address that its key allows; mu is held. That
// changes when a site that has just joined appears in the view, and when one is removed.
func (s *Server) classify(p *passage, nodes *keyring.Snapshot) {
	site := false
	if nodes != nil {
		n := nodes.Nodes[p.node]
		site = n != nil && n.Trusted() && n.Addresses.DialOut && p.key.Equal(n.PublicKey) &&
			nodes.AdmitsSource(n, p.source) == nil
	}
	was := p.site.Swap(site)
	if p.unbind != nil {
		if was == site {
			return
		}
		p.unbind()
	}
	if site {
		open := s.open.WithLabelValues("site")
		open.Inc()
		p.unbind = open.Dec
		return
	}
	open := s.open.WithLabelValues("anonymous")
	open.Inc()
	leave, _ := s.anonymous.Enter(p)
	timer := time.AfterFunc(anonymousLifetime, p.end)
	p.unbind = func() {
		open.Dec()
		leave()
		timer.Stop()
	}
}

// connect opens the way to the node with an id, or to a control node if it is empty.
func (s *Server) connect(ctx context.Context, p *passage, id string) (net.Conn, answer) {
	s.mu.Lock()
	nodes, result := s.state()
	s.mu.Unlock()
	if result != accepted {
		return nil, result
	}
	ctx, cancel := context.WithTimeout(ctx, openWait)
	defer cancel()
	result = unknownNode
	targets := destinations(nodes, id, p.site.Load())
	for i, n := range targets {
		within := nextNodeAfter
		if i == len(targets)-1 {
			within = openWait
		}
		attempt, cancel := context.WithTimeout(ctx, within)
		c, err := s.dial(attempt, p, n)
		cancel()
		if err == nil {
			return c, accepted
		}
		result = unreachable
		s.config.Logger.Info("could not pass on a connection of the entrance", "peer", n.ID, "error", err)
	}
	return nil, result
}

// destinations lists the nodes that a caller may be led to, in the order in which to try them.
func destinations(nodes *keyring.Snapshot, id string, site bool) []*keyring.Node {
	all := []*keyring.Node{nodes.Nodes[id]}
	if id == "" {
		all = slices.Clone(nodes.ControlNodes())
	}
	all = slices.DeleteFunc(all, func(n *keyring.Node) bool {
		return n == nil || !n.Trusted() || n.Private || n.Addresses.Mesh == "" ||
			!slices.Contains(n.Features, feature.Entrance) ||
			!site && !n.HasRole(keyring.RoleControl) && !n.HasRole(keyring.RoleAggregator)
	})
	rand.Shuffle(len(all), func(i, j int) { all[i], all[j] = all[j], all[i] }) //nolint:gosec // no secret
	return all
}

type dialKey struct {
	node string
	site bool
}

func (s *Server) dialSlots(key dialKey) chan struct{} {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.dials[key] == nil {
		most := anonymousDials
		if key.site {
			most = siteDials
		}
		s.dials[key] = make(chan struct{}, most)
	}
	return s.dials[key]
}

// dial connects to a node, and tells it who calls.
func (s *Server) dial(ctx context.Context, p *passage, n *keyring.Node) (net.Conn, error) {
	slots := s.dialSlots(dialKey{n.ID, p.site.Load()})
	select {
	case slots <- struct{}{}:
		defer func() { <-slots }()
	case <-ctx.Done():
		return nil, fmt.Errorf("wait for other attempts to connect: %w", ctx.Err())
	}
	c, err := s.config.Dial(ctx, n)
	if err != nil {
		return nil, err
	}
	stop := context.AfterFunc(ctx, func() { abort(c) })
	got, err := ask(c, p.RemoteAddr().String())
	switch {
	case !stop():
		err = ctx.Err()
	case err == nil && got != accepted:
		err = errors.New("the tunnel endpoint (entrance) is disabled in its view")
	}
	if err != nil {
		abort(c)
		return nil, err
	}
	return c, nil
}

// Leave tells the sites that this proxy is about to stop, so that they connect to another one. It returns
// when they have closed their connections, after a few seconds at the latest.
func (s *Server) Leave(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, leaveWithin)
	defer cancel()
	var notices sync.WaitGroup
	defer notices.Wait()
	s.mu.Lock()
	s.leaving = true
	for p := range s.passages {
		if !p.site.Load() { // no user waits for it
			p.end()
			continue
		}
		context.AfterFunc(ctx, p.end)
		if p.passing.Load() {
			notices.Go(func() { _ = p.writeFrame(make([]byte, frameHead)) }) // it ends either way
		}
	}
	s.mu.Unlock()
	for range wait.NowAndTicks(ctx, 10*time.Millisecond) {
		if s.isIdle() {
			break
		}
	}
	cancel()
}

func (s *Server) isIdle() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	for p := range s.passages {
		if !p.closed.Load() { // the node may not read a spare connection for seconds
			return false
		}
	}
	return true
}
