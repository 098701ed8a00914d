package gossip

import (
	"context"
	"math/rand/v2"
	"net"
	"net/netip"
	"slices"
	"sync/atomic"
	"time"

	"github.com/hashicorp/memberlist"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/wait"
)

// pool is this node's part in one pool. It is memberlist's delegate; those methods run under memberlist's
// lock, never block, and never call memberlist.
type pool struct {
	mesh      *Mesh
	name      string
	label     string
	transport *transport
	queue     *memberlist.TransmitLimitedQueue
	list      atomic.Pointer[memberlist.Memberlist] // nil before and after run
	events    *events                               // of the present list; run's alone
}

func (p *pool) settings() *memberlist.Config {
	c := memberlist.DefaultLANConfig()
	config := &p.mesh.config
	if p.name == PoolWAN {
		c.SuspicionMult = 5
		c.ProbeInterval, c.ProbeTimeout = 3*time.Second, 1500*time.Millisecond
	} else {
		c.TCPTimeout = 5 * time.Second
	}
	if config.ProbeInterval > 0 {
		c.ProbeInterval, c.ProbeTimeout = config.ProbeInterval, config.ProbeInterval/2
	}
	c.Name = config.Self.NodeID
	c.Transport = p.transport
	c.Label = p.label
	c.SkipInboundLabelCheck = true // the socket has read the label, and sends here only what bears ours
	c.Keyring = p.mesh.keys
	c.GossipVerifyIncoming, c.GossipVerifyOutgoing = true, true
	c.EnableCompression = false
	c.PushPullInterval = 10 * time.Second
	c.DeadNodeReclaimTime = config.ReclaimTime
	c.Delegate, c.Events, c.Alive, c.Conflict = p, p.events, p, p
	c.Logger = newLogger(config.Logger, p.name)
	return c
}

// run takes part until ctx ends. Memberlist tells others one address for as long as it lives: where the
// advertised name leads to another by now, the node leaves and comes back.
func (p *pool) run(ctx context.Context) {
	defer p.transport.stop()
	defer context.AfterFunc(ctx, p.transport.hangUp)()
	for ctx.Err() == nil {
		p.events = &events{pool: p}
		list := p.create(ctx)
		if list == nil {
			return
		}
		p.takePart(ctx, list)
		if ctx.Err() == nil {
			p.events.over.Store(true)
			p.mesh.members.forget(p.name)
		}
	}
}

func (p *pool) takePart(ctx context.Context, list *memberlist.Memberlist) {
	p.list.Store(list)
	p.rejoin(ctx, list)
	if err := list.Leave(p.mesh.config.LeaveTimeout); err != nil {
		p.mesh.config.Logger.Warn("cannot tell the others by gossip that this node stops; they notice it later",
			"pool", p.name, "error", err.Error())
	}
	p.list.Store(nil)
	_ = list.Shutdown() // always nil
}

// create starts memberlist, which resolves this node's own advertised name: that may take until a resolver
// answers.
func (p *pool) create(ctx context.Context) *memberlist.Memberlist {
	for retry := (wait.Backoff{First: time.Second, Max: 30 * time.Second}); ; {
		list, err := memberlist.Create(p.settings())
		if err == nil {
			return list
		}
		p.mesh.config.Logger.Warn("gossip cannot start; trying again", "pool", p.name, "error", err.Error())
		if wait.Sleep(ctx, retry.Next()) != nil {
			return nil
		}
	}
}

// rejoin keeps reaching out to seeds that are not members until ctx ends or this node's address has changed:
// memberlist forgets the dead, and two halves of a pool that were apart for long would never meet again.
func (p *pool) rejoin(ctx context.Context, list *memberlist.Memberlist) {
	interval := p.mesh.config.RejoinInterval
	told, looked := list.LocalNode().Addr, time.Now()
	for {
		if time.Since(looked) >= interval {
			if looked = time.Now(); p.transport.moved(told) {
				p.mesh.config.Logger.Info("gossip address has changed", "pool", p.name, "from", told.String(),
					"advertise", p.mesh.config.Advertise)
				return
			}
		}
		pause := interval
		if p.reach(list) {
			pause = min(interval, time.Second)
		}
		if wait.Sleep(ctx, wait.Jitter(pause)) != nil {
			return
		}
	}
}

// reach tries some of the seeds that are not members, and reports whether this node is still alone.
func (p *pool) reach(list *memberlist.Memberlist) (alone bool) {
	alive := p.mesh.members.alive(p.name)
	var missing []string
	for _, seed := range p.mesh.config.Seeds(p.name) {
		if alive[seed] == "" && seed != p.mesh.config.Advertise {
			missing = append(missing, seed)
		}
	}
	//nolint:gosec // spreads load, keeps no secret
	rand.Shuffle(len(missing), func(i, j int) { missing[i], missing[j] = missing[j], missing[i] })
	if len(missing) > 0 {
		_, _ = list.Join(missing[:min(3, len(missing))]) // memberlist logs what went wrong
	}
	return len(p.mesh.members.alive(p.name)) <= 1
}

func (p *pool) size() int { return len(p.mesh.members.alive(p.name)) }

func (p *pool) enqueue(msg []byte) {
	p.queue.QueueBroadcast(broadcast(msg))
	p.queue.Prune(maxQueued)
}

// maxFanOut bounds the packets that one message is worth at once.
const maxFanOut = 64

// send sends msg to the living members, at most maxFanOut of them, at once.
func (p *pool) send(msg []byte) {
	list := p.list.Load()
	if list == nil {
		return
	}
	sent := 0
	for addr, node := range p.mesh.members.alive(p.name) { // in random order
		if node == p.mesh.config.Self.NodeID {
			continue
		}
		if sent++; sent > maxFanOut {
			return
		}
		_ = list.SendToAddress(memberlist.Address{Addr: addr}, msg) // a lost packet is gossip's to make good
	}
}

type broadcast []byte

func (broadcast) Invalidates(memberlist.Broadcast) bool { return false }
func (b broadcast) Message() []byte                     { return b }
func (broadcast) Finished()                             {}

// Spares the queue a search for what it invalidates.
func (broadcast) UniqueBroadcast() {}

// NodeMeta implements memberlist.Delegate.
func (p *pool) NodeMeta(int) []byte { return p.mesh.meta }

// NotifyMsg implements memberlist.Delegate.
func (p *pool) NotifyMsg(msg []byte) { p.mesh.messages.arrive(p.name, msg) }

// GetBroadcasts implements memberlist.Delegate.
func (p *pool) GetBroadcasts(overhead, limit int) [][]byte {
	return p.queue.GetBroadcasts(overhead, limit)
}

// LocalState implements memberlist.Delegate: what a node that was away should hear.
func (p *pool) LocalState(bool) []byte {
	return encodeState(slices.Concat(p.mesh.config.Messages(), p.mesh.messages.repeated()))
}

// MergeRemoteState implements memberlist.Delegate.
func (p *pool) MergeRemoteState(b []byte, _ bool) {
	all, err := decodeState(b)
	if err != nil {
		return
	}
	for _, msg := range all {
		p.mesh.messages.arrive(p.name, msg)
	}
}

// NotifyAlive implements memberlist.AliveDelegate: a member whose data cannot be read, or who is of another
// region, is none.
func (p *pool) NotifyAlive(n *memberlist.Node) error {
	_, err := p.member(n)
	return err
}

func (p *pool) member(n *memberlist.Node) (Member, error) {
	self, err := decodeMeta(n.Meta)
	if err != nil {
		return Member{}, err
	}
	if self.NodeID != n.Name {
		return Member{}, fault.New(fault.Invalid, "gossip: member %.80q claims to be %q", n.Name, self.NodeID)
	}
	if p.name == PoolRegion && self.Region != p.mesh.config.Self.Region {
		return Member{}, fault.New(fault.Invalid, "gossip: member %q is in region %q", self.NodeID, self.Region)
	}
	addr, ok := netip.AddrFromSlice(n.Addr)
	if !ok {
		return Member{}, fault.New(fault.Invalid, "gossip: member %q has no address", self.NodeID)
	}
	return Member{Self: self, Addr: netip.AddrPortFrom(addr.Unmap(), n.Port), Pool: p.name}, nil
}

// events are what one memberlist says of the members. One that was shut down may still say that somebody
// died.
type events struct {
	pool *pool
	over atomic.Bool
}

// NotifyJoin implements memberlist.EventDelegate.
func (e *events) NotifyJoin(n *memberlist.Node) {
	m, err := e.pool.member(n)
	if err != nil || e.over.Load() { // NotifyAlive has refused it
		return
	}
	e.pool.mesh.members.seen(m)
}

// NotifyUpdate implements memberlist.EventDelegate.
func (e *events) NotifyUpdate(n *memberlist.Node) { e.NotifyJoin(n) }

// NotifyLeave implements memberlist.EventDelegate.
func (e *events) NotifyLeave(n *memberlist.Node) {
	if !e.over.Load() {
		e.pool.mesh.members.lost(e.pool.name, n.Name)
	}
}

// NotifyConflict implements memberlist.ConflictDelegate.
func (p *pool) NotifyConflict(existing, other *memberlist.Node) {
	p.mesh.config.Logger.Warn("two gossip members have the same name", "pool", p.name, "peer", existing.Name,
		"here", net.JoinHostPort(existing.Addr.String(),
			itoa(existing.Port)), "there", net.JoinHostPort(other.Addr.String(), itoa(other.Port)))
}
