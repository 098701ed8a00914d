package rollout

import (
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// overdueAfter is how long after its key's leave_after a silent proxy is still expected to leave.
const overdueAfter = time.Minute

// scaledIn reports whether a proxy has shut down cleanly, and is going to leave by its key's leave_after.
// That is only its last report: it may have started again without reaching the leader.
func (t *Tracker) scaledIn(v *state.View, n *keyring.Node) bool {
	return n.Trusted() && v.Keyring.LeaveAfter(n) != 0 && t.AuditLogEnd(n).Closed
}

// scaledToZero reports whether all proxies of a region are scaledIn.
func (t *Tracker) scaledToZero(v *state.View, region string) bool {
	return !slices.ContainsFunc(v.Keyring.NodesIn(region), func(n *keyring.Node) bool {
		return n.HasRole(keyring.RoleProxy) && !n.State.Final() && !t.scaledIn(v, n)
	})
}

// withoutLeavingProxies drops the warning that a proxy is down while it is on its way to leave by its key's
// rule: that is how autoscaling works. It stays if the proxy has vanished and its region is down, or is only
// cut off, and returns if the proxy does not leave.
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
		heard := leadingSince
		if report, _ := t.Reports.Get(n.ID); report.At.After(heard) {
			heard = report.At
		}
		after := v.Keyring.LeaveAfter(n)
		return after != 0 && t.Now().Sub(heard) < after+overdueAfter
	})
}
