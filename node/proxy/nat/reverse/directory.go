package reverse

import (
	"sync"

	"github.com/iapmesh/iapmesh/cluster/rendezvous"
	"github.com/iapmesh/iapmesh/keyring"
)

// Planner computes plans. After a change, it rereads only the nodes in the regions that changed. The zero
// value is ready to use.
type Planner struct {
	mu   sync.Mutex
	last *directory // guarded by mu
}

// directory is an immutable summary of the nodes, shared by all plans.
type directory struct {
	of      *keyring.Snapshot
	regions map[string]*region
	open    []*region // the regions with reachable proxies
	sites   int
}

type region struct {
	name    string
	sites   int
	proxies []proxy // the proxies that users and sites can reach
}

type proxy struct {
	id, selector string
	key          rendezvous.Key
	silent       bool
}

func isOpen(n *keyring.Node) bool { return !n.Addresses.DialOut && !n.Private }

func (p *Planner) directory(s *keyring.Snapshot) *directory {
	p.mu.Lock()
	defer p.mu.Unlock()
	last := p.last
	if last != nil && s.SameNodes(last.of) {
		return last
	}

	d := &directory{of: s, regions: map[string]*region{}}
	for _, name := range s.Regions() {
		var r *region
		if last != nil && s.SameProxiesIn(last.of, name) {
			r = last.regions[name]
		}
		if r == nil {
			r = readRegion(s, name)
		}
		d.regions[name] = r
		d.sites += r.sites
		if len(r.proxies) > 0 {
			d.open = append(d.open, r)
		}
	}

	p.last = d
	return d
}

func readRegion(s *keyring.Snapshot, name string) *region {
	r := &region{name: name}
	for _, n := range s.ProxiesIn(name) {
		if n.Addresses.DialOut {
			r.sites++
		}
		if isOpen(n) {
			r.proxies = append(r.proxies, proxy{id: n.ID, selector: n.RouteSelector, key: rendezvous.KeyOf(n.ID),
				silent: n.Silent || n.State != keyring.NodeActive})
		}
	}
	return r
}
