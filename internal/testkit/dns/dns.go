// Package dns is a name server for tests. It gives all names the same addresses, which the test can change.
package dns

import (
	"context"
	"net"
	"net/netip"
	"sync/atomic"

	"golang.org/x/net/dns/dnsmessage"

	"github.com/iapmesh/iapmesh/internal/fault"
)

// Server answers over UDP on loopback.
type Server struct {
	conn      net.PacketConn
	addresses atomic.Pointer[[]netip.Addr] // nil: it fails
	failing   atomic.Pointer[string]       // see FailName
	asked     atomic.Int64
}

// Listen makes a Server that fails until Set is called. Run answers.
func Listen(ctx context.Context) (*Server, error) {
	c, err := (&net.ListenConfig{}).ListenPacket(ctx, "udp", "127.0.0.1:0")
	if err != nil {
		return nil, fault.New(fault.Unavailable, "name server: %w", err)
	}
	return &Server{conn: c}, nil
}

// Set sets the addresses of all names; none: there are no such names.
func (s *Server) Set(addresses ...string) {
	all := make([]netip.Addr, len(addresses))
	for i, a := range addresses {
		all[i] = netip.MustParseAddr(a)
	}
	s.addresses.Store(&all)
}

// Fail has the server answer that it failed.
func (s *Server) Fail() { s.addresses.Store(nil) }

// FailName has the server answer SERVFAIL for one name, such as "app.example.com.", until the next call.
func (s *Server) FailName(name string) { s.failing.Store(&name) }

// Asked is how many questions have come.
func (s *Server) Asked() int64 { return s.asked.Load() }

// Resolver asks only this server.
func (s *Server) Resolver() *net.Resolver {
	return &net.Resolver{PreferGo: true, Dial: func(ctx context.Context, _, _ string) (net.Conn, error) {
		return new(net.Dialer).DialContext(ctx, "udp", s.conn.LocalAddr().String())
	}}
}

// Close ends Run.
func (s *Server) Close() error { return s.conn.Close() }

// Run answers until Close is called.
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
			_, _ = s.conn.WriteTo(out, from) // who gets no answer asks again
		}
	}
}

func (s *Server) answer(m *dnsmessage.Message) {
	q := m.Questions[0]
	m.Response, m.RecursionAvailable, m.Additionals = true, true, nil
	addresses, failing := s.addresses.Load(), s.failing.Load()
	switch {
	case addresses == nil, failing != nil && *failing == q.Name.String():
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
