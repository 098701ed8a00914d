package keyring

import (
	"cmp"
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/internal/revision"
)

// LiveWithin is how recently a node must have reported to count as live.
const LiveWithin = 15 * time.Second

// FollowWithin is how long a node may report and still lack a change before rotations no longer wait for it.
const FollowWithin = 2 * time.Minute

// Ack is what a node last reported over its authenticated stream: the revision of the view by which it
// decides.
type Ack struct {
	Node       string
	Revision   revision.Revision
	ReportedAt time.Time // zero: never, to this leader

	BehindSince time.Time // since when it has reported and lacked a change; zero: it has all
}

// Live reports whether the node reported lately.
func (a Ack) Live(f PromoteFacts) bool {
	return !a.ReportedAt.IsZero() && f.Now.Sub(a.ReportedAt) < LiveWithin
}

// Stuck reports whether the node has been behind for so long that it does not seem to follow.
func (a Ack) Stuck(f PromoteFacts) bool {
	return !a.BehindSince.IsZero() && f.Now.Sub(a.BehindSince) >= FollowWithin
}

// PromoteFacts are what the leader knows of the nodes that must verify a key: one Ack for each trusted node.
type PromoteFacts struct {
	Now            time.Time
	ListeningSince time.Time // when this leader began to take reports
	Acks           []Ack
	Force          bool          // wait for no node
	JWKSMaxAge     time.Duration // for how long applications keep a key set; 0: JWKSMaxAge
}

// Distinct keeps one of all acknowledgements that InForce cannot tell apart. Whether something is ready stays
// the same, and costs much less to ask; the lists of nodes are then incomplete.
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

// Readiness says whether an announced key may sign, and if not, what it waits for.
type Readiness struct {
	Ready     bool
	Waiting   []string  // live nodes whose view does not hold the key yet
	Behind    []string  // other nodes without it, which are silent or stuck: listed, never blocking
	NotBefore time.Time // until applications have fetched the key set anew, or SSH servers their file
}

// ReadyToPromote says whether an announced key may sign, by what the nodes have reported.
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

// InForce compares what the nodes serve with the revision of a change. It is ready when every node that
// reports and follows has the change, and there is one. For its first 15 s a leader cannot tell a silent node
// from one that has not reached it yet, so that it waits for all.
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
