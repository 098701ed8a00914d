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

// pool manages this node's membership in one gossip pool, and is memberlist's delegate. The delegate methods
// run under memberlist's lock, so they must never block or call memberlist.
type pool struct {
	mesh      *Mesh
	name      string
	label     string
	transport *transport
	queue     *memberlist.TransmitLimitedQueue
	list      atomic.Pointer[memberlist.Memberlist] // nil before and after run
	events    *events                               // event delegate of the current list; used only by run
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
	c.SkipInboundLabelCheck = true // socket has already consumed and checked the label

	c.Keyring = p.mesh.keys
	c.GossipVerifyIncoming, c.GossipVerifyOutgoing = true, true
	c.EnableCompression = false
	c.PushPullInterval = 10 * time.Second
	c.DeadNodeReclaimTime = config.ReclaimTime

	c.Delegate, c.Events, c.Alive, c.Conflict = p, p.events, p, p
	c.Logger = newLogger(config.Logger, p.name)
	return c
}

// run participates in the pool until ctx is done. A memberlist instance cannot change its advertised address,
// so if the advertised name resolves to a new address, run leaves the pool and rejoins with a new instance.
func (p *pool) run(ctx context.Context) {
	defer p.transport.stop()
	defer context.AfterFunc(ctx, p.transport.cancelDials)()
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
		// This is normal if the other members are stopping too.
		p.mesh.config.Logger.Info("cannot announce this node's shutdown by gossip; other nodes will detect it "+
			"later",
			"pool", p.name, "error", err.Error())
	}
	p.list.Store(nil)
	_ = list.Shutdown() // never returns an error
}

// create starts a memberlist instance, or returns nil if ctx is done first. It retries on errors, because
// startup resolves this node's advertised name and DNS may not be available yet.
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

// rejoin periodically tries to join seeds that are not members, until ctx is done or this node's address
// changes. memberlist forgets dead members, so without this a pool would never heal after a long partition.
func (p *pool) rejoin(ctx context.Context, list *memberlist.Memberlist) {
	interval := p.mesh.config.RejoinInterval
	announced, lastCheck := list.LocalNode().Addr, time.Now()

	for {
		if time.Since(lastCheck) >= interval {
			lastCheck = time.Now()
			if p.transport.moved(announced) {
				p.mesh.config.Logger.Info("gossip address has changed", "pool", p.name, "from", announced.String(),
					"advertise", p.mesh.config.Advertise)
				return
			}
		}

		pause := interval
		if p.joinSeeds(list) {
			pause = min(interval, time.Second)
		}
		if wait.Sleep(ctx, wait.Jitter(pause)) != nil {
			return
		}
	}
}

// joinSeeds tries to join a few seeds that are not members, and reports whether this node is still the only
// live member.
func (p *pool) joinSeeds(list *memberlist.Memberlist) (alone bool) {
	alive := p.mesh.members.alive(p.name)
	var missing []string
	for _, seed := range p.mesh.config.Seeds(p.name) {
		if alive[seed] == "" && seed != p.mesh.config.Advertise {
			missing = append(missing, seed)
		}
	}
	rand.Shuffle(len(missing), func(i, j int) { missing[i], missing[j] = missing[j], missing[i] })
	if len(missing) > 0 {
		_, _ = list.Join(missing[:min(3, len(missing))]) // memberlist logs any errors
	}
	return len(p.mesh.members.alive(p.name)) <= 1
}

func (p *pool) size() int { return len(p.mesh.members.alive(p.name)) }

func (p *pool) enqueue(msg []byte) {
	p.queue.QueueBroadcast(broadcast(msg))
	p.queue.Prune(maxQueued)
}

// maxFanOut is the maximum number of members to which a message is sent directly.
const maxFanOut = 64

// send sends msg directly to up to maxFanOut live members.
func (p *pool) send(msg []byte) {
	list := p.list.Load()
	if list == nil {
		return
	}
	sent := 0
	for addr, node := range p.mesh.members.alive(p.name) { // map iteration picks members in random order
		if node == p.mesh.config.Self.NodeID {
			continue
		}
		if sent++; sent > maxFanOut {
			return
		}
		_ = list.SendToAddress(memberlist.Address{Addr: addr}, msg) // gossip makes up for lost packets
	}
}

type broadcast []byte

func (broadcast) Invalidates(memberlist.Broadcast) bool { return false }
func (b broadcast) Message() []byte                     { return b }
func (broadcast) Finished()                             {}

// UniqueBroadcast implements memberlist.UniqueBroadcast, so that the queue does not search for messages that
// this one invalidates.
func (broadcast) UniqueBroadcast() {}

// NodeMeta implements memberlist.Delegate.
func (p *pool) NodeMeta(int) []byte { return p.mesh.meta }

// NotifyMsg implements memberlist.Delegate.
func (p *pool) NotifyMsg(msg []byte) { p.mesh.messages.arrive(p.name, msg) }

// GetBroadcasts implements memberlist.Delegate.
func (p *pool) GetBroadcasts(overhead, limit int) [][]byte {
	return p.queue.GetBroadcasts(overhead, limit)
}

// LocalState implements memberlist.Delegate. It returns the messages that other nodes may have missed.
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

// NotifyAlive implements memberlist.AliveDelegate. It rejects members with invalid metadata and, in the
// region pool, members from other regions.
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

// events receives the membership events of one memberlist instance. An instance can still report dead members
// after it was shut down, so its events are ignored once the over flag is set.
type events struct {
	pool *pool
	over atomic.Bool
}

// NotifyJoin implements memberlist.EventDelegate.
func (e *events) NotifyJoin(n *memberlist.Node) {
	m, err := e.pool.member(n)
	if err != nil || e.over.Load() { // on error, NotifyAlive has already rejected the member
		return
	}
	e.pool.mesh.members.markAlive(m)
}

// NotifyUpdate implements memberlist.EventDelegate.
func (e *events) NotifyUpdate(n *memberlist.Node) { e.NotifyJoin(n) }

// NotifyLeave implements memberlist.EventDelegate.
func (e *events) NotifyLeave(n *memberlist.Node) {
	if !e.over.Load() {
		e.pool.mesh.members.markGone(e.pool.name, n.Name)
	}
}

// NotifyConflict implements memberlist.ConflictDelegate.
func (p *pool) NotifyConflict(existing, other *memberlist.Node) {
	p.mesh.config.Logger.Warn("two gossip members have the same name", "pool", p.name, "peer", existing.Name,
		"here", net.JoinHostPort(existing.Addr.String(),
			itoa(existing.Port)), "there", net.JoinHostPort(other.Addr.String(), itoa(other.Port)))
}
