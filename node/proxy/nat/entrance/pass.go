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

	"github.com/iapmesh/iapmesh/internal/wait"
	"github.com/iapmesh/iapmesh/keyring"
)

const (
	// Limits on concurrent dials to one node. A node allows 64 pending handshakes per source address, and then
	// drops the oldest. These limits keep dials on behalf of callers from displacing this proxy's own
	// handshakes.
	siteDials      = 24
	anonymousDials = 8

	nextNodeAfter = 3 * time.Second  // dial timeout when other control nodes remain to be tried
	leaveWithin   = 10 * time.Second // moveWithin plus the time a site allows requests to drain
)

// passage is a caller's connection to the entrance.
type passage struct {
	*tls.Conn
	end context.CancelFunc
	// node and key come from the caller's unverified client certificate. The handshake proves only that the
	// caller holds key. Both are empty if there is no certificate.
	node string
	key  ed25519.PublicKey

	source netip.Addr // zero if the connection is not TCP

	site    atomic.Bool  // the caller is a trusted site
	passing atomic.Bool  // the caller was accepted
	closed  atomic.Bool  // the caller has closed, and all its data was forwarded
	bytes   atomic.Int64 // bytes forwarded while the caller was anonymous
	unbind  func()       // undoes the effects of the last classify call; guarded by Server.mu

	toSelf  atomic.Bool // the caller asked for this node
	retired bool        // Retire has sent the first notice; guarded by Server.mu

	writing sync.Mutex // held while writing a frame
}

// Close closes the passage without blocking, because the anonymous caller limiter (ratelimit.Gate) calls it.
func (p *passage) Close() error {
	p.end()
	return nil
}

// Pass serves a connection that negotiated Proto on the user-facing HTTPS port. It returns when the
// connection closes or ctx is canceled.
func (s *Server) Pass(ctx context.Context, c *tls.Conn) {
	ctx, end := context.WithCancel(ctx)
	defer end()
	context.AfterFunc(ctx, func() { abort(c) })

	// An unparsable address stays zero, which no --cidr restriction allows.
	from, _ := netip.ParseAddrPort(c.RemoteAddr().String())
	p := &passage{Conn: c, end: end, source: from.Addr()}
	if chain := c.ConnectionState().PeerCertificates; len(chain) > 0 {
		if id, err := keyring.ParseID(chain[0]); err == nil {
			p.node = id.Node
			p.key, _ = chain[0].PublicKey.(ed25519.PublicKey)
		}
	}

	s.add(p)
	defer s.remove(p)

	_ = c.SetReadDeadline(time.Now().Add(openWait)) // if c is closed, the read fails too
	id, err := readText(c)
	if err != nil {
		s.attempts.WithLabelValues("invalid").Inc()
		return
	}
	_ = c.SetReadDeadline(time.Time{})

	p.toSelf.Store(id == s.config.Node)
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

// answer sends the result to the caller, and reports whether the caller was accepted. It rechecks the state
// under s.mu, so a concurrent Recheck or Leave either sees p.passing or causes a rejection here.
func (s *Server) answer(p *passage, result answer) bool {
	p.writing.Lock() // the answer must precede any frame
	defer p.writing.Unlock()

	s.mu.Lock()
	if _, now := s.state(); result == accepted {
		result = now
	}
	p.passing.Store(result == accepted)
	s.mu.Unlock()

	label, _ := result.describe()
	s.attempts.WithLabelValues(label).Inc()
	_, err := p.Write([]byte{byte(result)})
	return err == nil && result == accepted
}

// state returns the current nodes and the accepted answer if the proxy is forwarding connections. Otherwise,
// it returns nil and the reason for rejecting connections. s.mu must be held.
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

// classify applies the limits for anonymous callers to p, unless the caller is a trusted site at an address
// that its key allows. The result changes when a newly joined site appears in the view, or a site is removed.
// s.mu must be held.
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

// connect dials the node with the given ID, or any control node if id is empty.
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
		s.config.Logger.Info("cannot forward a connection from the entrance to a control node",
			"peer", n.ID, "error", err)
	}
	return nil, result
}

// destinations returns the nodes that a caller may be forwarded to, in the order in which to try them.
func destinations(nodes *keyring.Snapshot, id string, site bool) []*keyring.Node {
	all := []*keyring.Node{nodes.Nodes[id]}
	if id == "" {
		all = slices.Clone(nodes.ControlNodes())
	}
	all = slices.DeleteFunc(all, func(n *keyring.Node) bool {
		return n == nil || !n.Trusted() || n.Private || n.Addresses.Mesh == "" ||
			!site && !n.HasRole(keyring.RoleControl) && !n.HasRole(keyring.RoleAggregator)
	})
	rand.Shuffle(len(all), func(i, j int) { all[i], all[j] = all[j], all[i] })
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
		limit := anonymousDials
		if key.site {
			limit = siteDials
		}
		s.dials[key] = make(chan struct{}, limit)
	}
	return s.dials[key]
}

// dial connects to a node and sends it the caller's address.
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

// Retire asks sites to connect to another proxy, and to close the connections that carry no session. A site
// that finds no other proxy may connect again.
func (s *Server) Retire() {
	s.mu.Lock()
	defer s.mu.Unlock()
	for p := range s.passages {
		if p.site.Load() && p.passing.Load() && !p.retired {
			p.retired = true
			go p.notify() // returns at the latest when the passage ends
		}
	}
}

// Retiring returns the number of connections to other nodes that are still open after Retire. This node
// counts the sessions on its own connections itself.
func (s *Server) Retiring() (open int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for p := range s.passages {
		if p.retired && !p.closed.Load() && !p.toSelf.Load() {
			open++
		}
	}
	return open
}

// notify sends a shutdown notice. The passage closes even if that fails.
func (p *passage) notify() { _ = p.writeFrame(make([]byte, frameHead)) }

// Leave notifies sites that this proxy is shutting down, so that they connect to another proxy. It returns
// when they have closed their connections, or after leaveWithin.
func (s *Server) Leave(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, leaveWithin)
	defer cancel()
	var notices sync.WaitGroup
	defer notices.Wait()

	s.mu.Lock()
	s.leaving = true
	for p := range s.passages {
		if !p.site.Load() { // anonymous callers carry no user requests
			p.end()
			continue
		}
		context.AfterFunc(ctx, p.end)
		if p.passing.Load() {
			notices.Go(func() {
				p.notify()
				p.notify() // see Closing
			})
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
		// Check closed instead of waiting for the passage to end, because the node may take seconds to notice
		// that a spare connection was closed.
		if !p.closed.Load() {
			return false
		}
	}
	return true
}
