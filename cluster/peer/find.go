package peer

import (
	"context"
	"maps"
	"net"
	"sync"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
)

const (
	findAfter  = 250 * time.Millisecond // how long a node may take to answer at the known address
	findEvery  = time.Second            // between two searches for one node, once findBurst were made
	findBurst  = 5                      // several connections are opened at the same moment, and search
	maxSearch  = 32                     // addresses that one search tries
	lookupTime = 3 * time.Second        // for the names among them
)

// find connects to a node that may have moved: at the address that is known and, if it does not answer there
// soon, at all others where it may be. Whoever answers must prove to be the node: a wrong address costs time
// and no more.
func (d *Dialer) find(ctx context.Context, proto, node, addr string) (*Conn, error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	type answer struct {
		addr string
		conn *Conn
		err  error
	}
	answers := make(chan answer)
	tried := map[string]bool{}
	try := func(addr string) {
		tried[addr] = true
		go func() {
			conn, err := d.dial(ctx, proto, node, addr)
			select {
			case answers <- answer{addr, conn, err}:
			case <-ctx.Done():
				if err == nil {
					_ = conn.Close() // another one was faster
				}
			}
		}()
	}
	try(addr)
	open := 1
	if place := d.foundAt(node); place != "" && place != addr {
		try(place)
		open++
	}
	var refused error        // by the address that is known: what an operator wants to read
	var others <-chan string // addresses to try; nil before and after the search
	searched := false
	look := time.NewTimer(findAfter)
	defer look.Stop()
	for {
		select {
		case a := <-answers:
			if a.err == nil {
				d.setFound(node, a.addr)
				return a.conn, nil
			}
			if open--; a.addr == addr {
				refused = a.err
			}
		case other, more := <-others:
			if !more {
				others = nil
				look.Reset(findEvery) // by then gossip may know where the node is now
			} else if !tried[other] && len(tried) < maxSearch {
				try(other)
				open++
			}
		case <-look.C:
			searched = others != nil // one search at a time
		case <-ctx.Done():
			return nil, fault.New(fault.Unavailable, "dial %s: %w", addr, context.Cause(ctx))
		}
		if place := d.foundAt(node); place != "" && !tried[place] { // by another connection, meanwhile
			try(place)
			open++
		}
		if !searched {
			if searched = d.maySearch(node); searched {
				others = d.elsewhere(ctx, node, addr)
			} else {
				look.Reset(findAfter)
			}
		}
		if open == 0 && others == nil {
			return nil, refused
		}
	}
}

// elsewhere yields the addresses at which a node may be, names resolved: several machines may share one.
func (d *Dialer) elsewhere(ctx context.Context, node, addr string) <-chan string {
	out := make(chan string)
	go func() {
		defer close(out)
		ctx, cancel := context.WithTimeout(ctx, lookupTime)
		defer cancel()
		var lookups sync.WaitGroup
		for _, known := range append(d.config.Addresses(node), addr) {
			lookups.Go(func() {
				for _, place := range d.resolve(ctx, known) {
					select {
					case out <- place:
					case <-ctx.Done():
					}
				}
			})
		}
		lookups.Wait()
	}()
	return out
}

// resolve returns the addresses that host:port stands for; none if its name is not known.
func (d *Dialer) resolve(ctx context.Context, addr string) []string {
	host, port, err := net.SplitHostPort(addr)
	if err != nil || net.ParseIP(host) != nil {
		return []string{addr}
	}
	ips, err := d.config.LookupHost(ctx, host)
	if err != nil {
		return nil
	}
	out := make([]string, 0, len(ips))
	for _, ip := range ips {
		out = append(out, net.JoinHostPort(ip, port))
	}
	return out
}

// foundAt is where a node last answered this one; empty if it has not. One search serves all connections.
func (d *Dialer) foundAt(node string) string {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.found[node]
}

func (d *Dialer) setFound(node, addr string) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.found[node] = addr
}

// forgetGone forgets where the nodes answered that are out of the mesh.
func (d *Dialer) forgetGone() {
	if d.config.Trust == nil {
		return
	}
	view := d.config.Trust.Snapshot()
	if view == nil {
		return
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	maps.DeleteFunc(d.found, func(id, _ string) bool {
		n := view.Nodes[id]
		return n == nil || n.State.Final()
	})
}

// maySearch bounds the searches for one node, so that one that is down costs the others little.
func (d *Dialer) maySearch(node string) bool {
	return d.searches.Allow(node, time.Now())
}
