package hollow

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"net"
	"net/http"
	"net/netip"
	"slices"
	"sync"
	"time"

	"github.com/iapmesh/iapmesh/cluster/peer"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/wait"
	"github.com/iapmesh/iapmesh/node/proxy/nat/reverse"
)

// Hollow nodes use a real node's code to maintain, hold and relay spare connections. That code needs the
// records of all nodes, so they share the view of the one node in their pool that has Spec.WholeView set.

// Freeze fetches the full view and then stops all background work of the nodes, which must be running but not
// yet following. Frozen nodes can still hold and maintain spare connections, which are then their only cost.
func (p *Pool) Freeze(ctx context.Context) error {
	all := p.running()
	whole, err := withAllRecords(all)
	if err != nil {
		return err
	}

	close(whole.follows)
	if err := awaitState(ctx, whole); err != nil {
		return err
	}

	p.Stop()
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, r := range all {
		ended := make(chan struct{})
		p.runs[r.id.Name] = &run{parts: r.parts, ended: ended, stop: sync.OnceFunc(func() { close(ended) })}
	}
	return nil
}

func withAllRecords(all []*run) (*run, error) {
	i := slices.IndexFunc(all, func(r *run) bool { return r.filter.all })
	if i < 0 {
		return nil, fault.New(fault.Invalid, "no node of the pool has the whole view")
	}
	return all[i], nil
}

// HoldSpares makes the running nodes that are not sites accept spare connections on their mesh port until
// they stop.
func (p *Pool) HoldSpares(ctx context.Context) error {
	return p.withWholeView(ctx, false, func(_ context.Context, r *run, n reverse.Node) error {
		hub, err := reverse.NewHub(n, true, nil)
		if err == nil {
			r.spawn(hub.Run)
		}
		return err
	})
}

// KeepSpares makes the running sites stay connected to their relays until they stop. It returns once each
// site has all its connections. A site responds to every request with 204.
func (p *Pool) KeepSpares(ctx context.Context) error {
	return p.withWholeView(ctx, true, func(ctx context.Context, r *run, n reverse.Node) error {
		awaitIdle(ctx)
		l, err := n.Port.Listen(peer.ProtoProxy, peer.Proxy)
		if err != nil {
			return err
		}

		r.spawn(func(ctx context.Context) error { return answerRequests(ctx, l) })
		site := reverse.NewSite(n, func() bool { return false })
		r.site.Store(site)
		r.spawn(site.Run)

		for range wait.Ticks(ctx, 10*time.Millisecond) {
			if unconnected(site) == nil {
				return nil
			}
		}
		return fmt.Errorf("%s: %w", r.id.Name, unconnected(site))
	})
}

// Unconnected returns an error if any site is currently missing a connection.
func (p *Pool) Unconnected() error {
	for _, r := range p.running() {
		if site := r.site.Load(); site != nil {
			if err := unconnected(site); err != nil {
				return fmt.Errorf("%s: %w", r.id.Name, err)
			}
		}
	}
	return nil
}

func unconnected(site *reverse.Site) error {
	links := site.Links()
	if len(links) == 0 {
		return errors.New("it connects to no node")
	}
	return links[0].Err // failing links are sorted first
}

func (p *Pool) running() []*run {
	p.mu.Lock()
	defer p.mu.Unlock()
	return slices.Collect(maps.Values(p.runs))
}

// withWholeView opens a mesh port and calls start for each site or, if sites is false, for each other node.
func (p *Pool) withWholeView(
	ctx context.Context, sites bool, start func(context.Context, *run, reverse.Node) error,
) error {
	all := p.running()
	whole, err := withAllRecords(all)
	if err != nil {
		return err
	}

	planner := &reverse.Planner{}
	all = slices.DeleteFunc(all, func(r *run) bool { return r.dialsOut != sites })
	return each(ctx, all, func(ctx context.Context, r *run) error {
		// A site has this listener only because peer.NewPort requires one.
		l, err := net.Listen("tcp", netip.AddrPortFrom(r.address, 7443).String())
		if err != nil {
			return err
		}

		n := reverse.Node{ID: r.id.NodeID, Views: whole.source, Planner: planner, Logger: r.logger,
			Patience: slowTimeout}
		if n.Port, err = peer.NewPort(peer.Config{Listener: l, Identity: r.cert, Trust: whole}); err != nil {
			return errors.Join(err, l.Close())
		}
		r.spawn(n.Port.Run)

		from := &net.Dialer{LocalAddr: &net.TCPAddr{IP: r.address.AsSlice()}}
		n.Dialer, err = peer.NewDialer(peer.DialConfig{Identity: r.cert, Trust: whole, NetDial: from.DialContext,
			Timeout: slowTimeout})
		if err != nil {
			return err
		}
		return start(ctx, r, n)
	})
}

// spawn runs an additional component in the background until the node stops.
func (r *run) spawn(part func(context.Context) error) {
	ctx, cancel := context.WithCancel(context.Background())
	go func() {
		<-r.ended
		cancel()
	}()
	go func() {
		if err := part(ctx); err != nil && ctx.Err() == nil {
			r.logger.Warn("a part has ended", "error", err)
		}
	}()
}

func answerRequests(ctx context.Context, l net.Listener) error {
	s := &http.Server{ReadHeaderTimeout: slowTimeout, Protocols: new(http.Protocols),
		Handler: http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
			w.WriteHeader(http.StatusNoContent)
		})}
	s.Protocols.SetUnencryptedHTTP2(true)
	context.AfterFunc(ctx, func() { s.Close() })
	return s.Serve(withoutTLS{l})
}

// withoutTLS hides from net/http that connections are encrypted, as a real proxy does.
type withoutTLS struct{ net.Listener }

func (l withoutTLS) Accept() (net.Conn, error) {
	c, err := l.Listener.Accept()
	if err != nil {
		return nil, err
	}
	return struct{ net.Conn }{c}, nil
}
