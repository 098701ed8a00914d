package rollout

import (
	"fmt"
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// RoleMismatch says that only one of a node's record and its node.yaml has the role aggregator, and which
// command ends that, if any does. The text is empty if they agree.
func RoleMismatch(n *keyring.Node, configured []keyring.Role) (text, command string) {
	granted, runs := n.HasRole(keyring.RoleAggregator), slices.Contains(configured, keyring.RoleAggregator)
	switch {
	case granted && !runs:
		return fmt.Sprintf("node %s has the aggregator role, but is not storing audit records yet: add "+
			"aggregator to roles in its node.yaml, and restart it", n.Name), ""
	case runs && !granted:
		return fmt.Sprintf("node %s has aggregator in its node.yaml, but gets no audit records until an owner "+
				"grants this role", n.Name),
			"iapmesh node add-role " + n.Name + " aggregator"
	}
	return "", ""
}

// roleWarnings are about nodes that are halfway to the role aggregator.
func (t *Tracker) roleWarnings(v *state.View) (out []*iapmeshv1.Warning) {
	for n, report := range t.liveReports(v.Keyring.TrustedNodes()) {
		if len(report.GetRoles()) == 0 {
			continue
		}
		if text, command := RoleMismatch(n, state.RolesOf(report.Roles)); text != "" {
			out = append(out, &iapmeshv1.Warning{Kind: iapmeshv1.WarningKind_WARNING_KIND_NODE_ROLE, Subject: n.ID,
				Text: text, Command: command})
		}
	}
	return out
}

// recoveryShownFor is long enough for a weekend. Nobody can end the warning earlier, because the new owner
// could do that, too.
const recoveryShownFor = 72 * time.Hour

// recoveredOwnerWarnings are about owners whom no administrator has issued.
func (t *Tracker) recoveredOwnerWarnings(v *state.View) (out []*iapmeshv1.Warning) {
	for _, a := range v.Keyring.Admins {
		node, until := a.RecoveredOn(), a.CreatedAt.Add(recoveryShownFor)
		if node == "" || !t.Now().Before(until) {
			continue
		}
		out = append(out, &iapmeshv1.Warning{
			Kind: iapmeshv1.WarningKind_WARNING_KIND_OWNER_RECOVERED, Subject: a.ID, Since: state.Stamp(a.CreatedAt),
			Command: "iapmesh audit query --kind admin --since 72h", Objects: diag.Admin.Refs(a.Name),
			Text: fmt.Sprintf("owner %s was created with the keys of control node %s (iapmesh recover admin, "+
				"or --new-owner). If no one on your team did this, revoke both. This warning clears at %s", a.Name,
				node, until.UTC().Format(time.RFC3339)),
		})
	}
	return out
}
