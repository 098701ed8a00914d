package cli

import (
	"context"
	"fmt"
	"os"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	"github.com/iapmesh/iapmesh/cluster/peer"
	"github.com/iapmesh/iapmesh/cluster/profile"
	"github.com/iapmesh/iapmesh/cmd/internal/userclient"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/rpc"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// LoadProfile loads the selected profile on first use and caches it.
func (c *Context) LoadProfile() (*profile.Profile, error) {
	if c.Profile == nil {
		p, err := profile.Load(c.ProfileRef)
		if fault.Is(err, fault.NotFound) && c.ProfileRef == "" && os.Getenv("IAPMESH_PROFILE") == "" {
			return nil, noDefaultProfile(err)
		}
		if err != nil {
			return nil, err
		}
		c.Profile = p
	}
	return c.Profile, nil
}

// ListAccessHint is the advice for a user who runs an administrator's command.
const ListAccessHint = "To list what you can access as a user, run: iapmesh get applications"

// errOnlyLogin is the error for a user who runs an administrator's command. The advice is part of the message,
// because commands replace the hints of errors.
var errOnlyLogin = fault.New(fault.NotFound, "this command is for administrators, and you have signed in "+
	"only as a user.\n"+ListAccessHint+"\nIf you are an administrator, pass --profile, use sudo if you ran setup "+
	"with it, or run: iapmesh admin login CONSOLE")

// noDefaultProfile adapts the error for a missing default profile to someone who may not be an administrator.
func noDefaultProfile(err error) error {
	if userclient.RememberedHost() != "" {
		return errOnlyLogin
	}
	return fmt.Errorf("this command is for administrators.\n%s\nFor an administrator, %w", ListAccessHint, err)
}

// Connect returns the client for the profile's mesh, creating it on first use.
func (c *Context) Connect() (*profile.Client, error) {
	if c.Client != nil {
		return c.Client, nil
	}

	p, err := c.LoadProfile()
	if err != nil {
		return nil, err
	}
	client, err := p.Dial()
	if err != nil {
		if fault.Is(err, fault.Unauthenticated) && !profile.SessionEnded(err) {
			return nil, Hint(err,
				"The profile can no longer be renewed. Ask another administrator for a new one. %s", recoverProfileHint)
		}
		return nil, err
	}

	client.Patience, client.Changed = c.Timeout, c.NoteChange
	client.Revoked = func(r *profile.Revoked) { c.KeepRevoked(p, r) }
	var warnOnce sync.Once
	client.ControlNodes = func(addresses []string) {
		c.ControlNodes.Store(&addresses)
		// Best effort: the next command receives the addresses again.
		_ = p.KeepControlNodes(c.ProfileRef, addresses)
		warnOnce.Do(func() { c.warnOfFormerControlNodes(addresses) })
	}
	client.WithoutLeader = sync.OnceFunc(func() {
		c.WithoutLeader.Store(true)
		c.Note("warning: the node that responded has no leader, so its data may be stale. See: iapmesh status")
	})

	c.Client = client
	return client, nil
}

// warnOfFormerControlNodes warns if a profile that cannot be updated lists control nodes that have moved or
// left. The profile stops working once none of its addresses is valid.
func (c *Context) warnOfFormerControlNodes(current []string) {
	stored, err := profile.Load(c.ProfileRef)
	if err != nil {
		return
	}

	if former := profile.FormerControlNodes(stored, current); len(former) > 0 {
		c.Note("warning: the profile cannot be updated, and lists addresses that no control node has anymore "+
			"(%s). Set control_nodes in the profile to %s, or make the file writable.",
			strings.Join(former, ", "), strings.Join(current, ", "))
	}
}

// KeepRevoked saves the revoked control nodes in the profile, so that the next command rejects their
// certificates.
func (c *Context) KeepRevoked(p *profile.Profile, r *profile.Revoked) {
	// Report a failure only if some node is revoked. Otherwise only the epoch goes unsaved, and the next
	// command receives it again.
	if err := p.KeepRevoked(c.ProfileRef, r); err != nil && r != nil && len(r.Nodes) > 0 {
		c.Note("The list of revoked control nodes could not be saved in the profile (%s). Until their certificates "+
			"expire, within a day, the next command may trust them.", err)
	}
}

// Unary makes a unary call to the leader, limited by --timeout, and returns the response. It prints a waiting
// notice after two seconds. With --quarantine-outdated, it quarantines the outdated proxies that block the
// change, and retries.
func Unary[S, Req, Resp any](
	ctx context.Context, c *Context,
	method func(S, context.Context, *Req, ...grpc.CallOption) (Resp, error), req *Req,
) (Resp, error) {
	for {
		var trailer metadata.MD
		resp, err := UnaryOnce(ctx, c, func(s S, ctx context.Context, req *Req, o ...grpc.CallOption) (Resp, error) {
			return method(s, ctx, req, append(o, grpc.Trailer(&trailer))...)
		}, req)
		outdated := trailer.Get(peer.OutdatedTrailer)
		if err == nil || len(outdated) == 0 || profile.OutcomeUnknown(err) {
			return resp, err
		}
		if err := c.quarantineOutdated(ctx, strings.Fields(outdated[0]), err); err != nil {
			return resp, err
		}
	}
}

// UnaryOnce is like [Unary], but does not handle outdated proxies.
func UnaryOnce[S, Req, Resp any](
	ctx context.Context, c *Context,
	method func(S, context.Context, *Req, ...grpc.CallOption) (Resp, error), req *Req,
) (resp Resp, err error) {
	client, err := c.Connect()
	if err != nil {
		return resp, err
	}
	ctx, cancel := context.WithTimeout(ctx, c.Timeout)
	defer cancel()
	waiting := c.Await("the mesh")
	defer waiting.Stop()
	client.Waiting = waiting.SetCause
	return profile.Unary(ctx, client, method, req)
}

// Stream opens a stream to the leader and invokes the callback for every message until the stream ends. It
// reopens the stream when the leader changes.
func Stream[S, Req, Resp any](
	ctx context.Context, c *Context, method func(S, context.Context,
		*Req, ...grpc.CallOption) (grpc.ServerStreamingClient[Resp], error), req *Req, visit func(*Resp) error,
) error {
	client, err := c.Connect()
	if err != nil {
		return err
	}

	waiting := c.Await("the mesh")
	defer waiting.Stop()
	client.Waiting = waiting.SetCause

	return client.Call(ctx, func(ctx context.Context, conn grpc.ClientConnInterface,
		opts ...grpc.CallOption) error {
		s, err := method(profile.ServiceClient[S](conn), ctx, req, opts...)
		if err != nil {
			return err
		}
		return rpc.Receive(s, func(m *Resp) error {
			waiting.Stop()
			return visit(m)
		})
	})
}

// WaitNotice prints a "waiting for" notice to stderr after two seconds, and then every ten seconds.
type WaitNotice struct {
	c      *Context
	what   string
	cancel chan struct{}
	ended  chan struct{}
	once   sync.Once

	mu   sync.Mutex
	last error
}

// Await starts printing waiting notices until the caller calls Stop. The argument names what is being waited
// for, such as "the mesh".
func (c *Context) Await(what string) *WaitNotice {
	w := &WaitNotice{c: c, what: what, cancel: make(chan struct{}), ended: make(chan struct{})}
	go w.run()
	return w
}

func (w *WaitNotice) run() {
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
		w.c.Note("waiting for %s (%s)%s", w.what, phrase.Short(time.Since(began)), last)
	}
}

// SetCause sets the error that the next notice gives as the reason for the wait.
func (w *WaitNotice) SetCause(err error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.last = err
}

// Stop stops the notices. It may be called more than once.
func (w *WaitNotice) Stop() {
	w.once.Do(func() { close(w.cancel) })
	<-w.ended
}

// LeaderConn returns a connection for unary calls to the leader, each limited by --timeout.
func (c *Context) LeaderConn() rpc.Conn {
	return func(ctx context.Context, f rpc.Func) error {
		client, err := c.Connect()
		if err != nil {
			return err
		}
		ctx, cancel := context.WithTimeout(ctx, c.Timeout)
		defer cancel()
		return client.Call(ctx, f)
	}
}

// NodeConn returns a connection for calls to one node. [Context.Connect] must have been called first.
func (c *Context) NodeConn(n *iapmeshv1.Node) rpc.Conn {
	return func(ctx context.Context, f rpc.Func) error {
		return c.Client.CallNode(ctx, n.Id, n.Addresses.GetMesh(), f)
	}
}
