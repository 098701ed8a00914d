package keyring

import (
	"cmp"
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/internal/revision"
)

// LiveWithin is how recently a node must have reported to count as live.
const LiveWithin = 15 * time.Second

// FollowWithin is how long a live node may lag behind a change before rotations stop waiting for it.
const FollowWithin = 2 * time.Minute

// Ack is a node's latest report, received over its authenticated stream, of the revision that it is
// enforcing.
type Ack struct {
	Node       string
	Revision   revision.Revision
	ReportedAt time.Time // zero if the node has never reported to this leader

	BehindSince time.Time // when the node started lagging behind while live; zero if it is up to date
}

// Live reports whether the node has reported within the last LiveWithin.
func (a Ack) Live(f PromoteFacts) bool {
	return !a.ReportedAt.IsZero() && f.Now.Sub(a.ReportedAt) < LiveWithin
}

// Stuck reports whether the node has lagged for so long that it seems to have stopped applying changes.
func (a Ack) Stuck(f PromoteFacts) bool {
	return !a.BehindSince.IsZero() && f.Now.Sub(a.BehindSince) >= FollowWithin
}

// PromoteFacts is the leader's knowledge of the nodes that must be able to verify a new key. It has one Ack
// for each trusted node.
type PromoteFacts struct {
	Now            time.Time
	ListeningSince time.Time // when this leader started accepting reports
	Acks           []Ack
	Force          bool          // do not wait for lagging nodes
	JWKSMaxAge     time.Duration // how long applications cache a key set; defaults to JWKSMaxAge
}

// Distinct returns a copy of f with only one Ack from each set of Acks that InForce treats as equivalent.
// Readiness checks on the copy are much cheaper and give the same Ready result, but their node lists are
// incomplete.
func (f PromoteFacts) Distinct() PromoteFacts {
	type class struct {
		revision    revision.Revision
		live, stuck bool
	}
	seen := map[class]bool{}
	var acks []Ack
	for _, a := range f.Acks {
		if c := (class{a.Revision, a.Live(f), a.Stuck(f)}); !seen[c] {
			seen[c], acks = true, append(acks, a)
		}
	}
	f.Acks = acks
	return f
}

// Readiness describes whether an announced key may start signing and, if not, what it is waiting for.
type Readiness struct {
	Ready     bool
	Waiting   []string  // live nodes that have not received the key yet
	Behind    []string  // silent or stuck nodes without the key; these never block promotion
	NotBefore time.Time // when applications or SSH servers will have refreshed their cached keys
}

// ReadyToPromote checks the nodes' reports to decide whether an announced key may start signing.
func ReadyToPromote(k SigningKey, f PromoteFacts) Readiness {
	r := InForce(k.Revision, f)
	if k.Kind == SigningAssertion {
		maxAge := cmp.Or(f.JWKSMaxAge, JWKSMaxAge)
		r.NotBefore = k.AnnouncedAt.Add(2 * maxAge)
	}
	if k.Kind == SigningSSH {
		r.NotBefore = k.AnnouncedAt.Add(SSHOverlap)
	}
	r.Ready = r.Ready && k.State == SigningAnnounced && !f.Now.Before(r.NotBefore)
	return r
}

// InForce checks whether the nodes have applied the change at the given revision. The result is ready if at
// least one live node has the change, and so does every live node that is not stuck. During its first 15
// seconds, a leader waits for all nodes, because it cannot distinguish a silent node from one that has not
// connected yet.
func InForce(at revision.Revision, f PromoteFacts) (r Readiness) {
	canTell := f.Now.Sub(f.ListeningSince) >= LiveWithin
	acknowledged := false
	for _, a := range f.Acks {
		switch {
		case !a.Revision.Before(at):
			acknowledged = acknowledged || a.Live(f) && !at.IsZero()
		case !f.Force && (a.Live(f) && !a.Stuck(f) || !canTell):
			r.Waiting = append(r.Waiting, a.Node)
		default:
			r.Behind = append(r.Behind, a.Node)
		}
	}
	slices.Sort(r.Waiting)
	slices.Sort(r.Behind)
	r.Ready = acknowledged && len(r.Waiting) == 0
	return r
}
