package rollout

import (
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// overdueAfter is how long past its key's leave_after a silent proxy is still expected to leave.
const overdueAfter = time.Minute

// scaledIn reports whether a proxy has shut down cleanly and will be removed after its key's leave_after. The
// result is based only on the last report, so the proxy may have restarted without reaching the leader.
func (t *Tracker) scaledIn(v *state.View, n *keyring.Node) bool {
	return n.Trusted() && v.Keyring.LeaveAfter(n) != 0 && t.AuditLogEnd(n).Closed
}

// scaledToZero reports whether all proxies in a region have been scaled in.
func (t *Tracker) scaledToZero(v *state.View, region string) bool {
	return !slices.ContainsFunc(v.Keyring.NodesIn(region), func(n *keyring.Node) bool {
		return n.HasRole(keyring.RoleProxy) && !n.State.Final() && !t.scaledIn(v, n)
	})
}

// withoutLeavingProxies drops the node-down warnings of proxies that are waiting to be removed by their key's
// leave_after, which is normal with autoscaling. It keeps the warning if the proxy is only cut off, if it is
// overdue to leave, or if it did not shut down cleanly and its region is down.
func (t *Tracker) withoutLeavingProxies(v *state.View, all []*iapmeshv1.Warning) []*iapmeshv1.Warning {
	regionIsDown := map[string]bool{}
	for _, w := range all {
		if w.Kind == iapmeshv1.WarningKind_WARNING_KIND_REGION_DOWN {
			regionIsDown[w.Subject] = true
			if !w.CutOff && t.scaledToZero(v, w.Subject) {
				w.Text = "region " + w.Subject + " is down: all its proxies shut down, and none has reported since"
			}
		}
	}

	_, leadingSince := t.Leading()
	return slices.DeleteFunc(all, func(w *iapmeshv1.Warning) bool {
		n := v.Keyring.Nodes[w.Subject]
		if w.Kind != iapmeshv1.WarningKind_WARNING_KIND_NODE_DOWN || n == nil || w.CutOff ||
			regionIsDown[n.Region] && !t.scaledIn(v, n) {
			return false
		}

		lastHeard := leadingSince
		if report, _ := t.Reports.Get(n.ID); report.At.After(lastHeard) {
			lastHeard = report.At
		}
		after := v.Keyring.LeaveAfter(n)
		return after != 0 && t.Now().Sub(lastHeard) < after+overdueAfter
	})
}
