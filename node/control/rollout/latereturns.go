package rollout

import (
	"fmt"
	"time"

	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// lateReturnFor is how long the warning lasts when a node returns after more than seven days offline. It is
// long enough to cover a weekend.
const lateReturnFor = 3 * 24 * time.Hour

// lateReturns warns about nodes that returned after so long offline that they would have been removed if
// their provisioning key had not allowed the absence. Each node authenticated with its private key, but so
// could a thief who has its disk.
func (t *Tracker) lateReturns(v *state.View) []*iapmeshv1.Warning {
	var nodes []*keyring.Node
	var last *keyring.Node
	now := t.WriteTime()
	for _, n := range v.Keyring.NodesByRegion() {
		if n.State == keyring.NodeActive && n.Reason == keyring.ReasonReturnedLate &&
			now.Sub(n.StateSince) < lateReturnFor {
			nodes = append(nodes, n)
			if last == nil || n.StateSince.After(last.StateSince) {
				last = n
			}
		}
	}

	if last == nil {
		return nil
	}

	return []*iapmeshv1.Warning{{
		Kind: iapmeshv1.WarningKind_WARNING_KIND_RETURNED_NODES, Subject: last.ID, Objects: nodeRefs(nodes),
		Since: state.Stamp(last.StateSince), Command: "iapmesh describe node " + last.Name,
		Text: fmt.Sprintf("%s %s. If no one on your team started the machine, its disk may have been stolen: "+
			"revoke the node",
			someNodes(nodes), keyring.ReasonReturnedLate),
	}}
}
