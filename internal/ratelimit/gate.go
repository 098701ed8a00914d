package ratelimit

import (
	"container/list"
	"net"
	"net/netip"
	"sync"
)

// Gate limits the connections that unauthenticated clients can hold open, in total and per source, by
// evicting the oldest. A stalled connection soon becomes the oldest, while a healthy one leaves the gate
// quickly. As a result, neither 200 stalled handshakes from one address nor thousands from many addresses can
// lock out a legitimate client.
type Gate struct {
	Max, PerSource int

	mu       sync.Mutex
	all      list.List // holds *pass values, oldest first
	bySource map[netip.Prefix]*list.List
}

type pass struct {
	conn           net.Conn
	source         netip.Prefix
	inAll, inGroup *list.Element
}

// Enter admits conn, and closes the oldest connection if a limit is reached. It returns a function that
// releases conn's slot, and reports whether a connection was evicted.
func (g *Gate) Enter(conn net.Conn) (leave func(), evicted bool) {
	p := &pass{conn: conn, source: Source(conn)}
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.bySource == nil {
		g.bySource = make(map[netip.Prefix]*list.List)
	}

	victim := g.victim(p.source)
	if victim != nil {
		g.remove(victim)
		_ = victim.conn.Close()
	}

	group := g.bySource[p.source]
	if group == nil {
		group = list.New()
		g.bySource[p.source] = group
	}
	p.inAll, p.inGroup = g.all.PushBack(p), group.PushBack(p)

	return func() {
		g.mu.Lock()
		defer g.mu.Unlock()
		g.remove(p)
	}, victim != nil
}

// victim returns the connection to evict for a new connection from source, or nil if there is room. g.mu must
// be held.
func (g *Gate) victim(source netip.Prefix) *pass {
	if group := g.bySource[source]; group != nil && group.Len() >= g.PerSource {
		return group.Front().Value.(*pass)
	}
	if g.all.Len() >= g.Max {
		return g.all.Front().Value.(*pass)
	}
	return nil
}

// HasRoom reports whether conn can enter without evicting another connection.
func (g *Gate) HasRoom(conn net.Conn) bool {
	g.mu.Lock()
	defer g.mu.Unlock()
	return g.victim(Source(conn)) == nil
}

func (g *Gate) remove(p *pass) {
	if p.inAll == nil {
		return
	}
	group := g.bySource[p.source]
	g.all.Remove(p.inAll)
	group.Remove(p.inGroup)
	p.inAll, p.inGroup = nil, nil
	if group.Len() == 0 {
		delete(g.bySource, p.source)
	}
}

// Source returns the network that conn counts against in per-source limits. It returns the zero Prefix if
// conn is not TCP.
func Source(conn net.Conn) netip.Prefix {
	var addr netip.Addr
	if tcp, ok := conn.RemoteAddr().(*net.TCPAddr); ok {
		addr = tcp.AddrPort().Addr().Unmap().WithZone("")
	}
	return Network(addr)
}
