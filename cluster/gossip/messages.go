package gossip

import (
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/binary"
	"slices"
	"sync"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
)

// MaxMessage is the maximum size of a message in bytes. A message must fit in one packet together with
// memberlist's overhead.
const MaxMessage = 1024

const (
	maxSeen   = 8192             // messages remembered for deduplication
	maxQueued = 1024             // messages waiting to be gossiped, per pool
	maxInbox  = 512              // messages waiting for Receive
	maxState  = 256 << 10        // total message bytes in one push/pull state sync
	keepSeen  = 10 * time.Minute // how long an authentic message is remembered
	// keepRefused is how long a rejected message is remembered. It is short, because the message becomes valid
	// once the view contains its signer.
	keepRefused = 5 * time.Second

	maxRecent  = 32              // recent broadcasts that are included in state syncs
	keepRecent = 2 * time.Minute // how long a broadcast is included in state syncs
)

type digest [sha256.Size]byte

// arrival is a received message and the pool that it arrived in.
type arrival struct {
	pool string
	msg  []byte
}

// messages deduplicates and queues incoming messages.
type messages struct {
	inbox chan arrival

	mu   sync.Mutex
	seen map[digest]time.Time // expiry time of each entry
	ring []digest             // keys of seen in arrival order, at most maxSeen
	head int

	recent []recentBroadcast // oldest first, at most maxRecent
}

type recentBroadcast struct {
	msg   []byte
	until time.Time
}

func newMessages() *messages {
	return &messages{inbox: make(chan arrival, maxInbox), seen: make(map[digest]time.Time)}
}

// markSeen records msg as seen, and reports whether it was new.
func (ms *messages) markSeen(msg []byte) bool {
	d := digest(sha256.Sum256(msg))
	ms.mu.Lock()
	defer ms.mu.Unlock()

	now := time.Now()
	until, known := ms.seen[d]
	if known && now.Before(until) {
		return false
	}

	ms.seen[d] = now.Add(keepSeen)
	if known {
		return true // the digest is already in the ring
	}

	if len(ms.ring) < maxSeen {
		ms.ring = append(ms.ring, d)
		return true
	}

	delete(ms.seen, ms.ring[ms.head])
	ms.ring[ms.head] = d
	ms.head = (ms.head + 1) % maxSeen
	return true
}

// forget makes the deduplication entry for msg expire after the given duration.
func (ms *messages) forget(msg []byte, after time.Duration) {
	d := digest(sha256.Sum256(msg))
	ms.mu.Lock()
	defer ms.mu.Unlock()
	if _, known := ms.seen[d]; known {
		ms.seen[d] = time.Now().Add(after)
	}
}

// repeat includes msg in upcoming push/pull state syncs.
func (ms *messages) repeat(msg []byte) {
	ms.mu.Lock()
	defer ms.mu.Unlock()
	ms.recent = append(ms.recent, recentBroadcast{bytes.Clone(msg), time.Now().Add(keepRecent)})
	ms.recent = slices.Delete(ms.recent, 0, max(len(ms.recent)-maxRecent, 0))
}

// repeated returns the unexpired messages that were passed to repeat.
func (ms *messages) repeated() (out [][]byte) {
	ms.mu.Lock()
	defer ms.mu.Unlock()
	for _, b := range ms.recent {
		if time.Now().Before(b.until) {
			out = append(out, b.msg)
		}
	}
	return out
}

// arrive queues a message from another node, unless it is a duplicate or has an invalid size. It never
// blocks, because it is called from memberlist's receive loop.
func (ms *messages) arrive(pool string, msg []byte) {
	if len(msg) == 0 || len(msg) > MaxMessage || !ms.markSeen(msg) {
		return
	}
	select {
	case ms.inbox <- arrival{pool, bytes.Clone(msg)}:
	default: // the inbox is full; other members or the next state sync will resend the message
		ms.forget(msg, 0)
	}
}

// deliver passes incoming messages to Config.Receive, and forwards the authentic ones to both pools.
func (m *Mesh) deliver(ctx context.Context) {
	for {
		select {
		case <-ctx.Done():
			return
		case a := <-m.messages.inbox:
			if m.config.Receive(a.msg) {
				m.spread(a)
			} else {
				m.messages.forget(a.msg, keepRefused)
			}
		}
	}
}

// Broadcast sends a message to every node that gossip can reach, without calling this node's own Receive. It
// does not block and delivery is best effort, so Config.Messages must also return any message that has to
// arrive. It returns an Invalid error unless msg is 1 to MaxMessage bytes long.
//
// Recent broadcasts are also included in this node's push/pull state syncs for two minutes. Otherwise a
// single lost packet could lose a message that only one member needs, because the other members do not relay
// it.
func (m *Mesh) Broadcast(msg []byte) error {
	if len(msg) == 0 || len(msg) > MaxMessage {
		return fault.New(fault.Invalid, "gossip: the message has %d bytes, expected 1 to %d", len(msg), MaxMessage)
	}
	m.messages.markSeen(msg)
	m.messages.repeat(msg)
	m.spread(arrival{msg: msg})
	return nil
}

// spread queues a message for gossip in every pool. In pools other than the one that it arrived in, no member
// has the message yet, so spread also sends it directly to many members. Gossip then covers the remaining
// members and lost packets.
func (m *Mesh) spread(a arrival) {
	for _, p := range m.pools {
		p.enqueue(a.msg)
		if p.name != a.pool {
			p.send(a.msg)
		}
	}
}

// encodeState encodes messages for a push/pull state sync, each prefixed with its length as a big-endian
// uint16. Messages that do not fit are omitted.
func encodeState(all [][]byte) []byte {
	var out []byte
	for _, msg := range all {
		if len(msg) == 0 || len(msg) > MaxMessage {
			continue
		}
		if len(out)+2+len(msg) > maxState {
			break
		}
		out = binary.BigEndian.AppendUint16(out, uint16(len(msg)))
		out = append(out, msg...)
	}
	return out
}

// decodeState is the inverse of encodeState. It does not validate the messages; arrive does that.
func decodeState(b []byte) ([][]byte, error) {
	if len(b) > maxState {
		return nil, fault.New(fault.Invalid, "gossip: the state has %d bytes; the limit is %d", len(b), maxState)
	}
	var out [][]byte
	for len(b) > 0 {
		if len(b) < 2 {
			return nil, fault.New(fault.Invalid, "gossip: the state ends within a length field")
		}
		n := int(binary.BigEndian.Uint16(b))
		if n > len(b)-2 {
			return nil, fault.New(fault.Invalid, "gossip: the state ends within a message")
		}
		out = append(out, b[2:2+n])
		b = b[2+n:]
	}
	return out, nil
}
