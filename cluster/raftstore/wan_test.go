package raftstore_test

import (
	"context"
	"errors"
	"fmt"
	"net"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/iapmesh/iapmesh/cluster/raftstore"
	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/testkit/txntest"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

// wan is a Raft group on an in-memory network with a fixed round trip. It runs in a synctest bubble, so the
// production timeouts cost no real time and do not depend on the machine's load.
type wan struct {
	t         *testing.T
	roundTrip time.Duration
	members   []*member

	mu        sync.Mutex
	listeners map[string]*wanPort
	resumesAt map[string]time.Time // when each stalled member's traffic resumes, by address
}

// advance lets d pass on the bubble's clock, and waits until all members are idle.
func advance(d time.Duration) {
	time.Sleep(d)
	synctest.Wait()
}

// startWAN starts one voter for each configuration. The first voter is the leader.
func startWAN(t *testing.T, roundTrip time.Duration, configs ...raftstore.Config) *wan {
	w := &wan{t: t, roundTrip: roundTrip, listeners: map[string]*wanPort{}, resumesAt: map[string]time.Time{}}
	for i, cfg := range configs {
		cfg.Dir, cfg.NodeID, cfg.Seal, cfg.Bootstrap = t.TempDir(), fmt.Sprint("node-", i), newSeal(), i == 0
		w.members = append(w.members, w.start(cfg))
	}

	leader := w.members[0]
	waittest.Eventually(t, "the first member is the leader", func() bool { return leader.State().Role == "leader" })
	for _, m := range w.members[1:] {
		// Promote a member only once it has caught up, as the mesh does.
		if err := leader.AddNonvoter(t.Context(), m.cfg.NodeID, m.addr); err != nil {
			t.Fatal(err)
		}
		txntest.Wait(t, m, txntest.Commit(t, leader, txntest.Put("k", m.addr)))
		if err := leader.AddVoter(t.Context(), m.cfg.NodeID, m.addr); err != nil {
			t.Fatal(err)
		}
	}
	advance(5 * time.Second)
	return w
}

func (w *wan) start(cfg raftstore.Config) *member {
	port := &wanPort{wan: w, addr: cfg.NodeID, accepted: make(chan net.Conn), closed: make(chan struct{})}
	w.mu.Lock()
	w.listeners[port.addr] = port
	w.mu.Unlock()

	cfg.Transport = port
	s, err := raftstore.Open(cfg)
	if err != nil {
		w.t.Fatal(err)
	}

	ctx, stop := context.WithCancel(context.Background())
	m := &member{Store: s, cfg: cfg, addr: port.addr, stop: stop, done: make(chan error, 1)}
	go func() { m.done <- s.Run(ctx) }()
	w.t.Cleanup(func() {
		m.end(w.t)
		advance(time.Minute) // let the connections' goroutines exit
	})
	return m
}

// stall withholds all traffic to and from m for d, as a paused process or a TCP retransmission does, and then
// waits for d.
func (w *wan) stall(m *member, d time.Duration) {
	w.mu.Lock()
	w.resumesAt[m.addr] = time.Now().Add(d)
	w.mu.Unlock()
	advance(d)
}

// wanPort is a member's raftstore.Transport.
type wanPort struct {
	wan      *wan
	addr     string
	accepted chan net.Conn
	closed   chan struct{}
	once     sync.Once
}

func (p *wanPort) Addr() net.Addr { return address(p.addr) }

func (p *wanPort) Close() error {
	p.once.Do(func() { close(p.closed) })
	return nil
}

func (p *wanPort) Accept() (net.Conn, error) {
	select {
	case c := <-p.accepted:
		go func() { <-p.closed; c.Close() }()
		return c, nil
	case <-p.closed:
		return nil, net.ErrClosed
	}
}

func (p *wanPort) Dial(_, addr string, _ time.Duration) (net.Conn, error) {
	p.wan.mu.Lock()
	to := p.wan.listeners[addr]
	p.wan.mu.Unlock()

	near, far := net.Pipe()
	select {
	case to.accepted <- far:
		return newSlowConn(stallingConn{near, p.wan, [2]string{p.addr, addr}}, p.wan.roundTrip/2), nil
	case <-to.closed:
		return nil, errors.New("connection refused")
	}
}

// stallingConn delivers nothing while the member at either end is stalled.
type stallingConn struct {
	net.Conn
	wan  *wan
	ends [2]string
}

func (c stallingConn) await() {
	for _, addr := range c.ends {
		c.wan.mu.Lock()
		until := c.wan.resumesAt[addr]
		c.wan.mu.Unlock()
		<-time.After(time.Until(until))
	}
}

func (c stallingConn) Read(b []byte) (int, error) {
	n, err := c.Conn.Read(b)
	c.await()
	return n, err
}

func (c stallingConn) Write(b []byte) (int, error) {
	c.await()
	return c.Conn.Write(b)
}

func TestLeaderKeepsLeadershipDespiteNetworkDelays(t *testing.T) {
	t.Parallel()
	const ms = time.Millisecond
	var current raftstore.Config
	patient := raftstore.Config{Heartbeat: 3 * time.Second}

	for name, c := range map[string]struct {
		leader, followers raftstore.Config
		roundTrip, stall  time.Duration
		voterDown         bool
	}{
		"a pause of half a second":               {current, current, 70 * ms, 500 * ms, false},
		"a retransmission while a voter is down": {current, current, 150 * ms, 350 * ms, true},
		"the same at the longest round trip":     {current, current, 300 * ms, 490 * ms, true},
		"a longer election timeout":              {patient, patient, 70 * ms, 2 * time.Second, false},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				w := startWAN(t, c.roundTrip, c.leader, c.followers, c.followers)
				leader, follower := w.members[0], w.members[1]
				if c.voterDown {
					w.members[2].end(t)
				}
				term := leader.State().Term

				for round := range 20 {
					w.stall(leader, c.stall)
					time.Sleep(time.Second)

					if got := leader.State(); got.Role != "leader" || got.Term != term {
						t.Fatalf("round %d: the leader is a %s in term %d, want it to keep term %d", round, got.Role,
							got.Term, term)
					}
					if got := follower.State().Role; got != "follower" {
						t.Fatalf("round %d: the follower's role = %s, want follower", round, got)
					}
				}
			})
		})
	}
}

func TestUnresponsiveLeaderIsReplaced(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w := startWAN(t, 300*time.Millisecond, make([]raftstore.Config, 3)...)

		w.stall(w.members[0], 30*time.Second)

		if a, b := w.members[1].State().Role, w.members[2].State().Role; a != "leader" && b != "leader" {
			t.Errorf("the other voters are a %s and a %s, want a leader", a, b)
		}
	})
}

func TestSoleVoterLeadsWithoutElectionTimeout(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w := startWAN(t, 0, raftstore.Config{})
		w.members[0].end(t)

		restarted := w.start(w.members[0].cfg)
		synctest.Wait()

		if got := restarted.State().Role; got != "leader" {
			t.Errorf("role = %s, want leader", got)
		}
	})
}

func TestRestartedMemberCatchesUpWithoutBackoff(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w := startWAN(t, 20*time.Millisecond, make([]raftstore.Config, 3)...)
		leader, rebooted := w.members[0], w.members[2]

		// Raft retries every 10 seconds, so at most one of these restarts coincides with a retry.
		for _, downtime := range []time.Duration{25 * time.Second, 29 * time.Second} {
			rebooted.end(t)
			time.Sleep(downtime)

			var last store.Revision
			for i := range 300 { // several batches of entries
				last = txntest.Commit(t, leader, txntest.Put("k", fmt.Sprint(i)))
			}
			rebooted = w.start(rebooted.cfg)
			time.Sleep(time.Second)

			if got := rebooted.Revision(); got != last {
				t.Fatalf("revision one second after %v of downtime = %v, want %v", downtime, got, last)
			}
		}
	})
}

func TestLeadershipTransferToDownMemberDoesNotBlockCommits(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w := startWAN(t, 20*time.Millisecond, make([]raftstore.Config, 3)...)
		leader, absent := w.members[0], w.members[2]
		absent.end(t)
		txntest.Commit(t, leader, txntest.Put("k", "missed"))

		for range 3 { // a client retries
			if err := leader.TransferLeadershipTo(t.Context(), absent.cfg.NodeID, absent.addr); err == nil {
				t.Fatal("the transfer to a stopped member succeeded, want an error")
			}
			advance(time.Second)
		}

		txntest.Commit(t, leader, txntest.Put("k", "accepted"))
		if err := leader.TransferLeadership(t.Context()); err != nil {
			t.Errorf("TransferLeadership to any voter failed: %v", err)
		}
	})
}
