package keyring

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
)

// QuorumFacts is the leader's knowledge of the voting control nodes.
type QuorumFacts struct {
	Nodes map[string]*Node
	// Voters lists the node IDs of the storage engine's voting members. It is empty for an external engine, in
	// which case every active control node counts as a voter.
	Voters         []string
	Leader         string               // ID of the calling node, which always counts as live
	Heard          map[string]time.Time // time of each node's last report to this leader, keyed by node ID
	ListeningSince time.Time            // when this leader started accepting reports
	Now            time.Time
}

// QuorumAfter returns an error if removing the given nodes would cost the mesh its quorum. The remaining
// voters that are active and live must be a majority of the current voters. That majority is needed to commit
// both the removal and the subsequent change of the engine's membership, because the mesh no longer talks to
// the removed nodes. With an external engine, one control node must remain. Removing non-voters is always
// allowed, and so is removing silent voters while a majority is live.
//
// During its first 15 seconds, a leader cannot distinguish a silent voter from one that has not connected
// yet. If the result depends on such voters, the error is Unavailable. Otherwise it is Denied.
//
// Liveness is based on reports, because a node's record stays active for a day after its last report.
func QuorumAfter(f QuorumFacts, removing []string) error {
	voters, need := f.voters()

	remaining, taken, unreported := 0, 0, 0
	var silent []string
	for _, id := range voters {
		n := f.Nodes[id]
		switch {
		case slices.Contains(removing, id):
			taken++
		case n == nil || n.State != NodeActive && n.State != NodeExpired:
		case n.State == NodeActive && f.live(id):
			remaining++
		case n.State == NodeActive && !f.canTell() && f.Heard[id].Before(f.ListeningSince):
			unreported++
			silent = append(silent, f.describeSilence(n))
		default:
			silent = append(silent, f.describeSilence(n))
		}
	}

	if taken == 0 || remaining >= need {
		return nil
	}
	slices.Sort(silent)

	if remaining+unreported >= need {
		return fault.New(fault.Unavailable,
			"cannot tell yet whether the mesh keeps quorum without %d of %d control nodes: node %s has only been "+
				"the leader since %s, and %s; try again",
			taken, len(voters), f.Leader, phrase.Time(f.ListeningSince), strings.Join(silent, ", "))
	}

	what := "add control nodes first"
	if len(silent) > 0 {
		what = strings.Join(silent, ", ") + ": restart it, or remove it if it is gone (iapmesh delete node), " +
			"and add control nodes first"
	}
	return fault.New(fault.Denied,
		"this would remove %d of %d control nodes and leave %d live, but quorum requires %d; %s",
		taken, len(voters), remaining, need, what)
}

// voters returns the IDs of the voting nodes and the number of them required for a quorum.
func (f QuorumFacts) voters() (ids []string, need int) {
	if len(f.Voters) > 0 {
		return f.Voters, len(f.Voters)/2 + 1
	}
	for id, n := range f.Nodes {
		if n.HasRole(RoleControl) && n.State == NodeActive {
			ids = append(ids, id)
		}
	}
	return ids, 1
}

func (f QuorumFacts) live(id string) bool {
	at := f.Heard[id]
	return id == f.Leader || !at.IsZero() && f.Now.Sub(at) <= LiveWithin
}

func (f QuorumFacts) canTell() bool { return f.Now.Sub(f.ListeningSince) >= LiveWithin }

// describeSilence returns a phrase for error messages that describes when a voter went silent or expired.
func (f QuorumFacts) describeSilence(n *Node) string {
	at := f.Heard[n.ID]
	switch {
	case n.State == NodeExpired:
		return fmt.Sprintf("%s (%s) expired at %s", n.Name, n.ID, phrase.Time(n.StateSince))
	case at.IsZero():
		return fmt.Sprintf("%s (%s) has not been heard from since %s", n.Name, n.ID, phrase.Time(f.ListeningSince))
	}
	return fmt.Sprintf("%s (%s) has been silent since %s", n.Name, n.ID, phrase.Time(at))
}
