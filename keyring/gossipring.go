package keyring

import (
	"bytes"
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/revision"
)

// RingPhase is the current phase of a gossip key rotation.
type RingPhase string

// The phases of a gossip key rotation. Nodes encrypt with the first key in the ring and decrypt with any key.
const (
	RingStable  RingPhase = "steady"  // the ring has a single key
	RingInstall RingPhase = "install" // the new key is last, and is only used to decrypt
	// RingUse means that the new key is first. Some nodes encrypt with it, while others still use the old key.
	RingUse RingPhase = "use"
)

// GossipRing is the rotation state of the gossip keys. The keys themselves are stored as a secret in the
// gossip recipient group.
type GossipRing struct {
	Phase    RingPhase
	Since    time.Time         // when the current phase started
	BegunAt  time.Time         // when the newest key was created
	Revision revision.Revision // revision at which this record and the keys were last written
}

const (
	ringKeySize = 32
	maxRingKeys = 3 // two keys in use, plus a new key if a rotation interrupts another
)

// ParseRing splits the ring's secret into its keys. Errors are Internal, because only the leader writes the
// secret.
func ParseRing(secret []byte) ([][]byte, error) {
	if len(secret) == 0 || len(secret)%ringKeySize != 0 || len(secret) > maxRingKeys*ringKeySize {
		return nil, fault.New(fault.Internal, "gossip keys: got %d bytes, must be 1 to %d keys of %d bytes",
			len(secret),
			maxRingKeys, ringKeySize)
	}
	return slices.Collect(slices.Chunk(secret, ringKeySize)), nil
}

// NewRing returns the initial state of a ring with a single key.
func NewRing(now time.Time) GossipRing {
	return GossipRing{Phase: RingStable, Since: now, BegunAt: now}
}

// BeginRing starts a rotation to the gossip key next, and returns the new state and keys. It may be called in
// any phase, for example when a node is revoked during a rotation, and next always becomes the new key. A key
// that is installed but not yet in use is dropped. If two keys are in use, both are kept until every node
// uses next.
func BeginRing(r GossipRing, keys [][]byte, next []byte, now time.Time) (GossipRing, [][]byte, error) {
	switch {
	case len(next) != ringKeySize || len(keys) == 0 || len(keys) > maxRingKeys:
		return r, nil, fault.New(fault.Internal, "gossip keys: cannot extend a ring of %d keys with a "+
			"key of %d bytes",
			len(keys), len(next))
	case slices.ContainsFunc(keys, func(k []byte) bool { return bytes.Equal(k, next) }):
		return r, nil, fault.New(fault.Internal, "gossip keys: the new key is already in use")
	}

	inUse := keys[:1]
	switch {
	case r.Phase == RingInstall && len(keys) > 1:
		inUse = keys[:len(keys)-1]
	case r.Phase == RingUse && len(keys) > 1:
		inUse = keys[:2]
	}
	return GossipRing{Phase: RingInstall, Since: now, BegunAt: now}, append(slices.Clone(inUse), next), nil
}

// ReadyToAdvance checks the nodes' reports to decide whether the ring can move to its next phase. Every live
// node must have reached the current phase.
func ReadyToAdvance(r GossipRing, f PromoteFacts) Readiness {
	ready := InForce(r.Revision, f)
	ready.Ready = ready.Ready && (r.Phase == RingInstall || r.Phase == RingUse)
	return ready
}

// AdvanceRing moves a rotation to its next phase. After RingInstall, every node can decrypt with the new key,
// so it becomes the encryption key. After RingUse, every node encrypts with the new key, so the old keys are
// removed.
func AdvanceRing(r GossipRing, keys [][]byte, now time.Time) (GossipRing, [][]byte, error) {
	switch last := len(keys) - 1; {
	case r.Phase == RingInstall && last > 0:
		r.Phase, keys = RingUse, append([][]byte{keys[last]}, keys[:last]...)
	case r.Phase == RingUse && last >= 0:
		r.Phase, keys = RingStable, [][]byte{keys[0]}
	default:
		return r, nil, fault.New(fault.Conflict, "gossip keys: there is no next step from %q with %d keys",
			r.Phase, len(keys))
	}
	r.Since = now
	return r, keys, nil
}
