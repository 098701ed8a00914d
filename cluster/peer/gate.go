package peer

import (
	"container/list"
	"net"
	"net/netip"
	"sync"

	"github.com/iapmesh/iapmesh/internal/ratelimit"
)

// gate bounds what strangers may hold open, in all and for each source, by ending the oldest: one that stalls
// is soon the oldest, one that goes on is soon through. So neither 200 stalled handshakes from one address
// nor thousands from many keep a real one out.
type gate struct {
	max, perSource int

	mu       sync.Mutex
	all      list.List // of *pass, oldest first
	bySource map[netip.Prefix]*list.List
}

type pass struct {
	conn           net.Conn
	source         netip.Prefix
	inAll, inGroup *list.Element
}

// enter admits conn, ends another if the gate is full, and returns what to call when conn is through. It
// reports whether another was ended.
func (g *gate) enter(conn net.Conn) (leave func(), evicted bool) {
	p := &pass{conn: conn, source: sourceOf(conn)}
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

// victim returns who has to give way to a connection from source; nil: there is room. mu is held.
func (g *gate) victim(source netip.Prefix) *pass {
	if group := g.bySource[source]; group != nil && group.Len() >= g.perSource {
		return group.Front().Value.(*pass)
	}
	if g.all.Len() >= g.max {
		return g.all.Front().Value.(*pass)
	}
	return nil
}

// hasRoom reports whether conn can enter without ending another.
func (g *gate) hasRoom(conn net.Conn) bool {
	g.mu.Lock()
	defer g.mu.Unlock()
	return g.victim(sourceOf(conn)) == nil
}

func (g *gate) remove(p *pass) {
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

// addrOf is from where a connection came; zero if it is not TCP.
func addrOf(conn net.Conn) netip.Addr {
	tcp, ok := conn.RemoteAddr().(*net.TCPAddr)
	if !ok {
		return netip.Addr{}
	}
	return tcp.AddrPort().Addr().Unmap().WithZone("")
}

// sourceOf returns the network that a limit counts by.
func sourceOf(conn net.Conn) netip.Prefix { return ratelimit.Network(addrOf(conn)) }
