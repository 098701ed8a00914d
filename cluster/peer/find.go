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
	findAfter  = 250 * time.Millisecond // how long to wait for the known address before trying others
	findEvery  = time.Second            // minimum interval between searches for a node, after findBurst
	findBurst  = 5                      // allows several simultaneous dials to search for the same node
	maxSearch  = 32                     // maximum number of addresses that one search tries
	lookupTime = 3 * time.Second        // timeout for resolving host names during a search
)

// find connects to a node that may have moved. It dials the known address first and, if the node does not
// respond quickly, all other candidate addresses. The server must authenticate as the node, so a wrong
// address only costs time.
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
					_ = conn.Close() // another dial won the race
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

	var refused error        // the error from the known address, which is the most useful to an operator
	var others <-chan string // addresses to try; nil before and after the search
	searched := false
	searchTimer := time.NewTimer(findAfter)
	defer searchTimer.Stop()
	for {
		select {
		case a := <-answers:
			if a.err == nil {
				d.setFound(node, a.addr)
				return a.conn, nil
			}
			open--
			if a.addr == addr {
				refused = a.err
			}
		case other, more := <-others:
			if !more {
				others = nil
				searchTimer.Reset(findEvery) // search again later, when gossip may know the new address
			} else if !tried[other] && len(tried) < maxSearch {
				try(other)
				open++
			}
		case <-searchTimer.C:
			searched = others != nil // one search at a time
		case <-ctx.Done():
			return nil, fault.New(fault.Unavailable, "dial %s: %w", addr, context.Cause(ctx))
		}

		// Another dial may have found the node in the meantime.
		if place := d.foundAt(node); place != "" && !tried[place] {
			try(place)
			open++
		}

		if !searched {
			if searched = d.maySearch(node); searched {
				others = d.candidates(ctx, node, addr)
			} else {
				searchTimer.Reset(findAfter)
			}
		}

		if open == 0 && others == nil {
			return nil, refused
		}
	}
}

// candidates returns a channel of the addresses at which a node might be. It resolves host names to all of
// their IP addresses, because several machines may share a name.
func (d *Dialer) candidates(ctx context.Context, node, addr string) <-chan string {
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

// resolve expands host:port to one ip:port for each IP address of the host. It returns nil if the lookup
// fails.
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

// foundAt returns the address at which a node last responded, or "" if it never has. This lets all dials
// share the result of one search.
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

// forgetGone drops the cached addresses of nodes that are no longer in the mesh.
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

// maySearch rate limits the searches for a node, so that a node that is down causes little load on the
// others.
func (d *Dialer) maySearch(node string) bool {
	return d.searches.Allow(node, time.Now())
}
