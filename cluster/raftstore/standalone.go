package raftstore

import (
	"context"
	"errors"
	"net"
	"time"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
)

// leadTimeout is how long a single-member store may take to become the leader.
const leadTimeout = 30 * time.Second

// RunAlone opens a single-member store with the given address, calls f once the store is the leader, and
// stops the store when f returns. It overrides c.Transport and c.Bootstrap.
func RunAlone(
	ctx context.Context, c Config, address string, f func(context.Context, *Store) error,
) error {
	c.Transport, c.Bootstrap = newNoPeers(address), true
	s, err := Open(c)
	if err != nil {
		return err
	}

	running, stop := context.WithCancel(ctx)
	defer stop()
	ended := make(chan error, 1)
	go func() { ended <- s.Run(running) }()

	leading, cancel := context.WithCancel(ctx)
	defer cancel()
	waiting := time.AfterFunc(leadTimeout, cancel)
	defer waiting.Stop()

	err = fault.New(fault.Unavailable, "the engine did not become its own leader within %v", leadTimeout)
	// RunAsLeader's error only reports that its context was canceled, so it is ignored.
	_ = s.RunAsLeader(leading, func(ctx context.Context, _ store.Term) error {
		defer cancel()
		waiting.Stop()
		err = f(ctx, s)
		return err
	})

	stop()
	return errors.Join(err, <-ended)
}

// Read returns the last committed state of a store that is not running.
func Read(ctx context.Context, c Config) ([]store.Entry, store.Revision, error) {
	c.Transport = newNoPeers("")
	s, err := Open(c)
	if err != nil {
		return nil, store.Revision{}, err
	}
	entries, at, err := s.List(ctx, "")
	return entries, at, errors.Join(err, s.Close())
}

// noPeers is the Transport of a single-member store. It never accepts or dials a connection.
type noPeers struct {
	address string
	closed  context.Context
	close   context.CancelFunc
}

func newNoPeers(address string) *noPeers {
	closed, closeIt := context.WithCancel(context.Background())
	return &noPeers{address, closed, closeIt}
}

func (n *noPeers) Accept() (net.Conn, error) {
	<-n.closed.Done()
	return nil, net.ErrClosed
}

func (n *noPeers) Close() error {
	n.close()
	return nil
}

func (n *noPeers) Addr() net.Addr { return meshAddress(n.address) }

func (n *noPeers) Dial(_, address string, _ time.Duration) (net.Conn, error) {
	return nil, fault.New(fault.Unavailable, "dial %s: this engine has no other members", address)
}

// meshAddress is the host:port at which other members reach a member. The host may be a DNS name.
type meshAddress string

func (meshAddress) Network() string  { return "tcp" }
func (a meshAddress) String() string { return string(a) }
