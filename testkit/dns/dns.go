// Package dns is a DNS server for tests. It resolves every name to the same addresses, which the test can
// change.
package dns

import (
	"context"
	"net"
	"net/netip"
	"sync/atomic"

	"golang.org/x/net/dns/dnsmessage"

	"github.com/iapmesh/iapmesh/internal/fault"
)

// Server is a DNS server that listens on a loopback UDP port.
type Server struct {
	conn      net.PacketConn
	addresses atomic.Pointer[[]netip.Addr] // if nil, queries fail with SERVFAIL
	failing   atomic.Pointer[failure]      // see Respond
	asked     atomic.Int64
}

// failure is a response without addresses that overrides the usual response for one name.
type failure struct {
	name   string
	header dnsmessage.Header
}

// Listen returns a Server that responds with SERVFAIL until Set is called. Call Run to serve queries.
func Listen(ctx context.Context) (*Server, error) {
	c, err := (&net.ListenConfig{}).ListenPacket(ctx, "udp", "127.0.0.1:0")
	if err != nil {
		return nil, fault.New(fault.Unavailable, "name server: %w", err)
	}
	return &Server{conn: c}, nil
}

// Set sets the addresses for all names. Without any addresses, the server responds with NXDOMAIN.
func (s *Server) Set(addresses ...string) {
	all := make([]netip.Addr, len(addresses))
	for i, a := range addresses {
		all[i] = netip.MustParseAddr(a)
	}
	s.addresses.Store(&all)
}

// Fail makes the server respond to all queries with SERVFAIL.
func (s *Server) Fail() { s.addresses.Store(nil) }

// Respond makes the server respond to queries for one name, such as "app.example.com.", without addresses and
// with the response code and flags of header. Each call replaces the previous name.
func (s *Server) Respond(name string, header dnsmessage.Header) {
	s.failing.Store(&failure{name, header})
}

// FailName is like Respond with SERVFAIL.
func (s *Server) FailName(name string) {
	s.Respond(name, dnsmessage.Header{RCode: dnsmessage.RCodeServerFailure, RecursionAvailable: true})
}

// Asked returns the number of queries received.
func (s *Server) Asked() int64 { return s.asked.Load() }

// Resolver returns a resolver that queries only this server.
func (s *Server) Resolver() *net.Resolver {
	return &net.Resolver{PreferGo: true, Dial: func(ctx context.Context, _, _ string) (net.Conn, error) {
		return new(net.Dialer).DialContext(ctx, "udp", s.conn.LocalAddr().String())
	}}
}

// Close stops the server and causes Run to return.
func (s *Server) Close() error { return s.conn.Close() }

// Run serves queries until Close is called.
func (s *Server) Run() {
	for buf := make([]byte, 1500); ; {
		n, from, err := s.conn.ReadFrom(buf)
		if err != nil {
			return
		}

		var m dnsmessage.Message
		if m.Unpack(buf[:n]) != nil || len(m.Questions) != 1 {
			continue
		}
		s.asked.Add(1)
		s.answer(&m)
		if out, err := m.Pack(); err == nil {
			_, _ = s.conn.WriteTo(out, from) // the client retries if this fails
		}
	}
}

func (s *Server) answer(m *dnsmessage.Message) {
	q := m.Questions[0]
	if f := s.failing.Load(); f != nil && f.name == q.Name.String() {
		id := m.ID
		m.Header = f.header
		m.ID, m.Response = id, true
		return // with the query's EDNS record, as real servers respond
	}
	m.Response, m.RecursionAvailable, m.Additionals = true, true, nil

	addresses := s.addresses.Load()
	switch {
	case addresses == nil:
		m.RCode = dnsmessage.RCodeServerFailure
		return
	case len(*addresses) == 0:
		m.RCode = dnsmessage.RCodeNameError
		return
	}

	for _, a := range *addresses {
		head := dnsmessage.ResourceHeader{Name: q.Name, Class: q.Class, TTL: 1}
		switch {
		case a.Is4() && q.Type == dnsmessage.TypeA:
			m.Answers = append(m.Answers, dnsmessage.Resource{Header: head, Body: &dnsmessage.AResource{A: a.As4()}})
		case a.Is6() && q.Type == dnsmessage.TypeAAAA:
			m.Answers = append(m.Answers, dnsmessage.Resource{Header: head,
				Body: &dnsmessage.AAAAResource{AAAA: a.As16()}})
		}
	}
}
