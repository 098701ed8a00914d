package rollout

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/iapmesh/iapmesh/cluster/health"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// outsiders tracks the nodes that may be running but cannot send reports: quarantined and revoked nodes, and
// nodes without a record. Each is assumed to be serving until it confirms in a signed request that it has
// stopped.
type outsiders struct {
	mu      sync.Mutex
	stops   map[string]stopStatus // by node ID; see stops.go
	unknown map[string]unknownNode
}

type unknownNode struct {
	*keyring.Node
	stopped bool
	heard   time.Time
}

const (
	maxUnknownNodes = 10_000 // additional nodes are told to stop, but are not listed
	// An unknown node stays listed for this long after its last request.
	unknownStoppedFor = 2 * time.Minute
	unknownServingFor = time.Hour
	// revokedServingFor is how long a revoked proxy stays listed if it neither confirms that it has stopped nor
	// is heard by other nodes. Its machine may have been off when it was revoked.
	revokedServingFor = time.Hour
	// leftBehindServingFor is how long a control node stays listed after a restore has replaced it.
	leftBehindServingFor = 7 * 24 * time.Hour
)

// mayServeAfterLeaving reports whether a proxy may still be serving because it was removed without its
// knowledge, either by its key's leave_after or by a restore into a new engine. After such a restore, the old
// mesh can serve again if a majority of its control nodes comes back.
func mayServeAfterLeaving(n *keyring.Node, now time.Time) bool {
	return n.MayStillServe(now) ||
		leftBehind(n) && n.HasRole(keyring.RoleProxy) && now.Sub(n.StateSince) < leftBehindServingFor
}

func leftBehind(n *keyring.Node) bool { return n.State == keyring.NodeLeft && !n.LeftInOrder() }

// HearStatus records whether a node that cannot send reports has stopped serving. n is the node's record, or
// has an empty State if the node has no record. The caller must have authenticated the node.
func (t *Tracker) HearStatus(n *keyring.Node, stopped bool) {
	if n.State != "" {
		t.hearStop(n, stopped)
		return
	}

	o := &t.outsiders
	o.mu.Lock()
	defer o.mu.Unlock()

	if len(o.unknown) < maxUnknownNodes || o.unknown[n.ID].Node != nil {
		o.unknown[n.ID] = unknownNode{n, stopped, t.Now()}
	}
}

// UnknownNode returns the ID, name, region and key of a node that has no record but was passed to HearStatus.
// It returns nil if there is no such node.
func (t *Tracker) UnknownNode(id string) *keyring.Node {
	t.outsiders.mu.Lock()
	defer t.outsiders.mu.Unlock()
	return t.outsiders.unknown[id].Node
}

// unknownNodes returns the recently connected nodes that have no record, and drops stale entries.
func (t *Tracker) unknownNodes(v *state.View) (serving, stopped []*keyring.Node) {
	o, now := &t.outsiders, t.Now()
	o.mu.Lock()
	defer o.mu.Unlock()

	maps.DeleteFunc(o.unknown, func(id string, n unknownNode) bool {
		silence := now.Sub(n.heard)
		return v.Keyring.Node(id) != nil || silence > unknownServingFor || n.stopped && silence > unknownStoppedFor
	})
	for _, n := range o.unknown {
		if n.stopped {
			stopped = append(stopped, n.Node)
		} else {
			serving = append(serving, n.Node)
		}
	}
	return serving, stopped
}

// servingOutsiders returns the quarantined and revoked proxies, and the unknown nodes, that may still serve.
func (t *Tracker) servingOutsiders(v *state.View) []*keyring.Node {
	out, _ := t.unknownNodes(v)
	now := t.Now()
	for _, n := range v.Keyring.DistrustedNodes() {
		current := n.State == keyring.NodeQuarantined || now.Sub(n.StateSince) < revokedServingFor
		if current && n.HasRole(keyring.RoleProxy) && !t.hasStopped(n) {
			out = append(out, n)
		}
	}
	return out
}

// shutDown reports whether an unconfirmed node shut down cleanly. n is the node's record, and may be nil.
func shutDown(n *keyring.Node) bool {
	return n != nil && (n.Trusted() || n.LeftByRule() && n.AuditLogEnd.Closed)
}

// whyUnconfirmed returns the NodeBehind.Problem text for an unconfirmed node. n is the node's record, and may
// be nil.
func whyUnconfirmed(n *keyring.Node) string {
	switch {
	case n == nil:
		return "unknown to the mesh"
	case shutDown(n):
		return health.ShutDown
	case leftBehind(n):
		return "replaced by a restore"
	case n.State != keyring.NodeLeft:
		return string(n.State)
	case !n.LeftByRule():
		return "deleted"
	}
	return ""
}

// unknownWarnings returns one warning for the unknown nodes that may still be serving, and one for the
// unknown nodes that have stopped.
func (t *Tracker) unknownWarnings(v *state.View) (out []*iapmeshv1.Warning) {
	warn := func(nodes []*keyring.Node, text string) {
		if len(nodes) == 0 {
			return
		}

		slices.SortFunc(nodes, keyring.CompareNodes)
		var names []string
		for _, n := range nodes[:min(len(nodes), summaryNames)] {
			names = append(names, n.Name)
		}
		if more := len(nodes) - len(names); more > 0 {
			names = append(names, fmt.Sprintf("and %d more", more))
		}
		out = append(out, &iapmeshv1.Warning{Kind: iapmeshv1.WarningKind_WARNING_KIND_RESTORATION_REFUSED,
			Subject: nodes[0].ID, Objects: nodeRefs(nodes),
			Text: "the mesh has no record of " + strings.Join(names, ", ") + ", " + text})
	}

	serving, stopped := t.unknownNodes(v)
	warn(serving, "which may still serve users and cannot receive revocations. Stop each such node and join "+
		"it again with an empty data directory")
	warn(stopped, "which stopped serving. A proxy rejoins automatically if its key is valid and no restore "+
		"awaits confirmation. Join other nodes again with an empty data directory")
	return out
}
