package main

import (
	"context"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	"github.com/iapmesh/iapmesh/cluster/peer"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/profile"
	"github.com/iapmesh/iapmesh/internal/rpc"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// load reads the profile, once.
func (c *cli) load() (*profile.Profile, error) {
	if c.profile == nil {
		p, err := profile.Load(c.profileRef)
		if err != nil {
			return nil, err
		}
		c.profile = p
	}
	return c.profile, nil
}

// connect prepares the client of the profile's mesh.
func (c *cli) connect() (*profile.Client, error) {
	if c.client != nil {
		return c.client, nil
	}
	p, err := c.load()
	if err != nil {
		return nil, err
	}
	client, err := p.Dial()
	if err != nil {
		if fault.Is(err, fault.Unauthenticated) {
			return nil, hint(err,
				"The profile cannot be renewed any more. Ask another administrator for a new one. %s", recoverProfileHint)
		}
		return nil, err
	}
	client.Patience = c.timeout
	client.Revoked = func(r *profile.Revoked) { c.keepRevoked(p, r) }
	client.ControlNodes = func(addresses []string) {
		c.controlNodes.Store(&addresses)
		_ = p.KeepControlNodes(c.profileRef, addresses) // if it fails, the next command hears them again
	}
	client.WithoutLeader = sync.OnceFunc(func() {
		c.withoutLeader.Store(true)
		c.note("warning: the node that answered knows no leader, so its answer may be old. See: iapmesh status")
	})
	c.client = client
	return client, nil
}

// keepRevoked notes in the profile which control nodes the mesh no longer trusts, so that the next command
// refuses their certificates.
func (c *cli) keepRevoked(p *profile.Profile, r *profile.Revoked) {
	// If it fails, nothing is lost but the epoch, which the next command hears again.
	if err := p.KeepRevoked(c.profileRef, r); err != nil && r != nil && len(r.Nodes) > 0 {
		c.note("The list of revoked control nodes could not be saved in the profile (%s). Until their certificates "+
			"expire, within a day, the next command may trust them.", err)
	}
}

// unary makes one call of the leader and returns its answer, within --timeout. After two seconds it says that
// it waits. With --quarantine-outdated it quarantines the proxies that stand in the way, and calls again.
func unary[S, Req, Resp any](
	ctx context.Context, c *cli,
	method func(S, context.Context, *Req, ...grpc.CallOption) (Resp, error), req *Req,
) (Resp, error) {
	for {
		var trailer metadata.MD
		resp, err := callOnce(ctx, c, func(s S, ctx context.Context, req *Req, o ...grpc.CallOption) (Resp, error) {
			return method(s, ctx, req, append(o, grpc.Trailer(&trailer))...)
		}, req)
		outdated := trailer.Get(peer.OutdatedTrailer)
		if err == nil || len(outdated) == 0 {
			return resp, err
		}
		if err := c.quarantineOutdated(ctx, strings.Fields(outdated[0]), err); err != nil {
			return resp, err
		}
	}
}

func callOnce[S, Req, Resp any](
	ctx context.Context, c *cli,
	method func(S, context.Context, *Req, ...grpc.CallOption) (Resp, error), req *Req,
) (resp Resp, err error) {
	client, err := c.connect()
	if err != nil {
		return resp, err
	}
	ctx, cancel := context.WithTimeout(ctx, c.timeout)
	defer cancel()
	waiting := c.await("the mesh")
	defer waiting.stop()
	client.Waiting = waiting.because
	return profile.Unary(ctx, client, method, req)
}

// stream opens a stream on the leader and hands over what comes, until it ends. When the lead moves, it opens
// it anew.
func stream[S, Req, Resp any](
	ctx context.Context, c *cli, method func(S, context.Context,
		*Req, ...grpc.CallOption) (grpc.ServerStreamingClient[Resp], error), req *Req, each func(*Resp) error,
) error {
	client, err := c.connect()
	if err != nil {
		return err
	}
	waiting := c.await("the mesh")
	defer waiting.stop()
	client.Waiting = waiting.because
	return client.Call(ctx, func(ctx context.Context, conn grpc.ClientConnInterface,
		opts ...grpc.CallOption) error {
		s, err := method(profile.ServiceClient[S](conn), ctx, req, opts...)
		if err != nil {
			return err
		}
		return rpc.Receive(s, func(m *Resp) error {
			waiting.stop()
			return each(m)
		})
	})
}

// waitNotice tells on stderr, after two seconds and then now and again, that something is still awaited.
type waitNotice struct {
	c      *cli
	what   string
	cancel chan struct{}
	ended  chan struct{}
	once   sync.Once

	mu   sync.Mutex
	last error
}

// await begins to wait; stop ends it. It may be stopped more than once.
func (c *cli) await(what string) *waitNotice {
	w := &waitNotice{c: c, what: what, cancel: make(chan struct{}), ended: make(chan struct{})}
	go w.run()
	return w
}

func (w *waitNotice) run() {
	defer close(w.ended)
	began := time.Now()
	for next := 2 * time.Second; ; next = 10 * time.Second {
		select {
		case <-w.cancel:
			return
		case <-time.After(next):
		}
		w.mu.Lock()
		last := ""
		if w.last != nil {
			last = ": " + w.last.Error()
		}
		w.mu.Unlock()
		w.c.note("waiting for %s (%s)%s", w.what, spanText(time.Since(began)), last)
	}
}

func (w *waitNotice) because(err error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.last = err
}

func (w *waitNotice) stop() {
	w.once.Do(func() { close(w.cancel) })
	<-w.ended
}

// leaderConn makes unary calls of the leader, as unary does.
func (c *cli) leaderConn() rpc.Conn {
	return func(ctx context.Context, f rpc.Func) error {
		client, err := c.connect()
		if err != nil {
			return err
		}
		ctx, cancel := context.WithTimeout(ctx, c.timeout)
		defer cancel()
		return client.Call(ctx, f)
	}
}

// nodeConn calls one node. The command must have connected before.
func (c *cli) nodeConn(n *iapmeshv1.Node) rpc.Conn {
	return func(ctx context.Context, f rpc.Func) error {
		return c.client.CallNode(ctx, n.Id, n.Addresses.GetMesh(), f)
	}
}
