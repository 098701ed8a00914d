package gossip

import (
	"context"
	"errors"
	"io"
	"maps"
	"net"
	"net/netip"
	"slices"
	"strconv"
	"sync"
	"time"

	"github.com/hashicorp/memberlist"

	"github.com/iapmesh/iapmesh/internal/fault"
)

const (
	labelTimeout        = 5 * time.Second // time allowed for an inbound stream to send its pool label
	maxStreams          = 256             // concurrent inbound streams
	maxStreamsPerSource = 64              // concurrent inbound streams from one address
)

// socket demultiplexes the TCP and UDP port that both pools share. It reads the label that precedes each
// packet and stream, and drops traffic for unknown pools. The label is sent in cleartext, but the payload's
// encryption authenticates it.
type socket struct {
	listener  net.Listener
	packets   net.PacketConn
	dial      func(ctx context.Context, network, addr string) (net.Conn, error)
	advertise string
	lookup    func(ctx context.Context, host string) ([]string, error)
	metrics   *metrics
	pools     map[string]*transport // keyed by label; read-only once accept and receive have started

	mu       sync.Mutex
	closed   bool
	streams  map[net.Conn]struct{}
	bySource map[netip.Addr]int
}

func newSocket(c Config, m *metrics) *socket {
	return &socket{
		listener: c.Listener, packets: c.PacketConn, dial: c.NetDial, advertise: c.Advertise, lookup: c.LookupHost,
		metrics: m,
		pools:   make(map[string]*transport), streams: make(map[net.Conn]struct{}),
		bySource: make(map[netip.Addr]int),
	}
}

func (s *socket) transport(label string) *transport {
	t := &transport{
		socket: s, packets: make(chan *memberlist.Packet, 256), streams: make(chan net.Conn),
		done: make(chan struct{}),
	}
	t.stop = sync.OnceFunc(func() { close(t.done) })
	t.dials, t.cancelDials = context.WithCancel(context.Background())
	s.pools[label] = t
	return t
}

// close stops the accept and receive loops, and closes all inbound streams.
func (s *socket) close() {
	_ = s.listener.Close()
	_ = s.packets.Close()
	s.mu.Lock()
	s.closed = true
	open := slices.Collect(maps.Keys(s.streams))
	s.mu.Unlock()
	for _, c := range open {
		_ = c.Close()
	}
}

// accept dispatches inbound streams to their pools until the socket is closed.
func (s *socket) accept() {
	var wg sync.WaitGroup
	defer wg.Wait()

	for {
		raw, err := s.listener.Accept()
		if errors.Is(err, net.ErrClosed) {
			return
		}
		if err != nil { // probably out of file descriptors; wait for some to be freed
			<-time.After(100 * time.Millisecond)
			continue
		}

		c, ok := s.admit(raw)
		if !ok {
			s.metrics.refused.WithLabelValues("streams").Inc()
			_ = raw.Close()
			continue
		}
		wg.Go(func() { s.route(c) })
	}
}

func (s *socket) route(c *stream) {
	_ = c.SetDeadline(time.Now().Add(labelTimeout))
	inner, label, err := memberlist.RemoveLabelHeaderFromStream(c)
	t := s.pools[label]
	if err != nil || t == nil {
		s.metrics.refused.WithLabelValues("label").Inc()
		_ = c.Close()
		return
	}

	head := make([]byte, streamHead)
	if _, err := io.ReadFull(inner, head); err != nil || !validStream(head) {
		s.metrics.refused.WithLabelValues("malformed").Inc()
		_ = c.Close()
		return
	}

	select {
	case t.streams <- &prefixedConn{Conn: inner, head: head}:
	case <-t.done:
		_ = c.Close()
	}
}

// receive dispatches inbound packets to their pools until the socket is closed. If a pool cannot keep up, its
// packets are dropped, just as the network might drop them.
func (s *socket) receive() {
	if udp, ok := s.packets.(*net.UDPConn); ok {
		_ = udp.SetReadBuffer(2 << 20) // best effort; the kernel may cap the size
	}

	buf := make([]byte, 64<<10)
	for {
		n, from, err := s.packets.ReadFrom(buf)
		if errors.Is(err, net.ErrClosed) {
			return
		}
		if err != nil { // for example, an ICMP error caused by an earlier packet
			<-time.After(time.Millisecond)
			continue
		}

		at := time.Now()
		rest, label, err := memberlist.RemoveLabelHeaderFromPacket(buf[:n])
		t := s.pools[label]
		if err != nil || t == nil {
			s.metrics.refused.WithLabelValues("label").Inc()
			continue
		}

		if !validPacket(rest) {
			s.metrics.refused.WithLabelValues("malformed").Inc()
			continue
		}

		select {
		case t.packets <- &memberlist.Packet{Buf: append([]byte(nil), rest...), From: from, Timestamp: at}:
		default:
			s.metrics.refused.WithLabelValues("packets").Inc()
		}
	}
}

// stream is an inbound connection that counts toward the stream limits until it is closed.
type stream struct {
	net.Conn
	release func()
}

func (c *stream) Close() error {
	c.release()
	return c.Conn.Close()
}

func (s *socket) admit(raw net.Conn) (*stream, bool) {
	var source netip.Addr
	if tcp, ok := raw.RemoteAddr().(*net.TCPAddr); ok {
		source = tcp.AddrPort().Addr().Unmap()
	}

	s.mu.Lock()
	defer s.mu.Unlock()
	if s.closed || len(s.streams) >= maxStreams || s.bySource[source] >= maxStreamsPerSource {
		return nil, false
	}

	s.streams[raw] = struct{}{}
	s.bySource[source]++
	return &stream{Conn: raw, release: sync.OnceFunc(func() {
		s.mu.Lock()
		defer s.mu.Unlock()
		delete(s.streams, raw)
		if s.bySource[source]--; s.bySource[source] == 0 {
			delete(s.bySource, source)
		}
	})}, true
}

// transport implements memberlist.Transport for one pool on the shared socket.
type transport struct {
	socket  *socket
	packets chan *memberlist.Packet
	streams chan net.Conn
	done    chan struct{}
	stop    func()          // idempotent
	dials   context.Context // parent context of all dials, since memberlist provides none
	// cancelDials is called on shutdown, which a dial to an unreachable host would otherwise delay by 10s.
	cancelDials context.CancelFunc
}

// FinalAdvertiseAddr resolves the advertised host name, because memberlist can only advertise IP addresses.
func (t *transport) FinalAdvertiseAddr(string, int) (net.IP, int, error) {
	ips, port, err := t.advertised()
	if err != nil {
		return nil, 0, err
	}
	return ips[0], port, nil
}

// moved reports whether the advertised host name has stopped resolving to the IP address that this node
// announced to its peers.
func (t *transport) moved(announced net.IP) bool {
	ips, _, err := t.advertised()
	return err == nil && !slices.ContainsFunc(ips, announced.Equal)
}

func (t *transport) advertised() ([]net.IP, int, error) {
	ctx, cancel := context.WithTimeout(context.Background(), 5*time.Second)
	defer cancel()

	host, service, err := net.SplitHostPort(t.socket.advertise)
	if err != nil {
		return nil, 0, fault.New(fault.Invalid, "advertise address: %w", err)
	}
	port, err := strconv.ParseUint(service, 10, 16)
	if err != nil {
		return nil, 0, fault.New(fault.Invalid, "advertise address %q: port: %w", t.socket.advertise, err)
	}

	addrs := []string{host}
	if net.ParseIP(host) == nil {
		if addrs, err = t.socket.lookup(ctx, host); err != nil {
			return nil, 0, fault.New(fault.Unavailable, "resolve advertise address: %w", err)
		}
	}

	var ips []net.IP
	for _, addr := range addrs {
		if ip := net.ParseIP(addr); ip != nil { // skips addresses with an IPv6 zone, which other hosts cannot use
			ips = append(ips, ip)
		}
	}
	if len(ips) == 0 {
		return nil, 0, fault.New(fault.Unavailable, "advertise address: %s has no IP address", host)
	}
	return ips, int(port), nil
}

// WriteTo sends a packet to an IP address and port.
func (t *transport) WriteTo(b []byte, addr string) (time.Time, error) {
	to, err := netip.ParseAddrPort(addr)
	if err != nil {
		return time.Time{}, fault.New(fault.Invalid, "gossip: packet to %q: %w", addr, err)
	}
	_, err = t.socket.packets.WriteTo(b, net.UDPAddrFromAddrPort(to))
	return time.Now(), err
}

// WriteToAddress implements memberlist.NodeAwareTransport.
func (t *transport) WriteToAddress(b []byte, a memberlist.Address) (time.Time, error) {
	return t.WriteTo(b, a.Addr)
}

// PacketCh implements memberlist.Transport.
func (t *transport) PacketCh() <-chan *memberlist.Packet { return t.packets }

// DialTimeout opens a stream.
func (t *transport) DialTimeout(addr string, timeout time.Duration) (net.Conn, error) {
	ctx, cancel := context.WithTimeout(t.dials, timeout)
	defer cancel()
	return t.socket.dial(ctx, "tcp", addr)
}

// DialAddressTimeout implements memberlist.NodeAwareTransport.
func (t *transport) DialAddressTimeout(a memberlist.Address, timeout time.Duration) (net.Conn, error) {
	return t.DialTimeout(a.Addr, timeout)
}

// StreamCh implements memberlist.Transport.
func (t *transport) StreamCh() <-chan net.Conn { return t.streams }

// Shutdown implements memberlist.Transport. It does nothing, because the transport is reused across
// memberlist instances and is stopped by the pool.
func (t *transport) Shutdown() error { return nil }

func itoa(port uint16) string { return strconv.Itoa(int(port)) }
