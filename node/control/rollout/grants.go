package rollout

import (
	"fmt"
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// RoleMismatch checks whether a node's record and its node.yaml disagree about the aggregator role. It
// returns a description of the mismatch and the command that fixes it, if there is one. The text is empty if
// they agree.
func RoleMismatch(n *keyring.Node, configured []keyring.Role) (text, command string) {
	granted, runs := n.HasRole(keyring.RoleAggregator), slices.Contains(configured, keyring.RoleAggregator)
	switch {
	case granted && !runs:
		return fmt.Sprintf("node %s has the aggregator role, but is not storing audit records yet: add "+
			"aggregator to roles in its node.yaml, and restart it", n.Name), ""
	case runs && !granted:
		return fmt.Sprintf("node %s has aggregator in its node.yaml, but gets no audit records until an owner "+
				"grants this role", n.Name),
			"iapmesh grant role " + n.Name + " aggregator"
	}
	return "", ""
}

// roleWarnings returns warnings for nodes whose record and node.yaml disagree about the aggregator role.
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

// recoveryShownFor is how long the warning about a recovered owner lasts. It covers a weekend. The warning
// cannot be dismissed earlier, because the new owner could then dismiss it too.
const recoveryShownFor = 72 * time.Hour

// recoveredOwnerWarnings returns warnings for owners that were created with a control node's keys rather than
// by an administrator.
func (t *Tracker) recoveredOwnerWarnings(v *state.View) (out []*iapmeshv1.Warning) {
	for _, a := range v.Keyring.Admins {
		node, until := a.RecoveredOn(), a.CreatedAt.Add(recoveryShownFor)
		if node == "" || !t.Now().Before(until) {
			continue
		}
		out = append(out, &iapmeshv1.Warning{
			Kind: iapmeshv1.WarningKind_WARNING_KIND_OWNER_RECOVERED, Subject: a.ID, Since: state.Stamp(a.CreatedAt),
			Command: "iapmesh query audit --kind admin --since 72h", Objects: diag.Admin.Refs(a.Name),
			Text: fmt.Sprintf("owner %s was created with the keys of control node %s (iapmesh recover admin, "+
				"or --new-owner). If no one on your team did this, revoke both. This warning clears at %s", a.Name,
				node, phrase.Time(until)),
		})
	}
	return out
}
