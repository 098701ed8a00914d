package control_test

import (
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/feature"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
)

func TestAddNodeRoleAllowsOnlyAggregator(t *testing.T) {
	t.Parallel()
	w := start(t)
	j := w.joined(w.issue(func(*iapmeshv1.IssueKeyRequest) {}), "px-1", "eu-west")
	add := func(role iapmeshv1.Role) error {
		return errOf2(w.Provision.AddNodeRole(t.Context(), &iapmeshv1.AddNodeRoleRequest{Node: "px-1", Role: role}))
	}

	if role := control.RoleOf(iapmeshv1.NodeRoleService_AddNodeRole_FullMethodName); role != keyring.Owner {
		t.Errorf("AddNodeRole requires the role %s, want owner", role)
	}

	w.runs(j, feature.All().Names())
	for _, role := range []iapmeshv1.Role{iapmeshv1.Role_ROLE_CONTROL, iapmeshv1.Role_ROLE_PROXY, 0, 99} {
		wantKind(t, role.String(), add(role), fault.Invalid, "rejoin the node")
	}

	must.Do(t, add(iapmeshv1.Role_ROLE_AGGREGATOR))
	must.Do(t, add(iapmeshv1.Role_ROLE_AGGREGATOR))
	if roles := w.node(j).Roles; !slices.Equal(roles, []keyring.Role{keyring.RoleAggregator, keyring.RoleProxy}) {
		t.Errorf("node roles = %v, want aggregator and proxy", roles)
	}
	if r := w.auditLog.with(audit.KindAdmin, "action", "node.add-role"); len(r) != 1 ||
		r[0].Detail["role"] != "aggregator" {
		t.Errorf("node.add-role records = %v, want one for the role aggregator", r)
	}
	if used := w.view().FeaturesInUse(); len(used) > 0 {
		t.Errorf("features in use = %v, want none so that a rollback stays possible", used)
	}

	must.Do(t, errOf2(w.Provision.QuarantineNode(t.Context(),
		&iapmeshv1.QuarantineNodeRequest{Node: "px-1", Reason: "odd"})))
	wantKind(t, "a quarantined node", add(iapmeshv1.Role_ROLE_AGGREGATOR), fault.Conflict, "quarantined")
}

func TestOnlyControlNodeCanRecoverOwner(t *testing.T) {
	t.Parallel()
	w := start(t)
	key := w.issue(func(r *iapmeshv1.IssueKeyRequest) {
		r.Grants, r.MaxUses = []iapmeshv1.Role{iapmeshv1.Role_ROLE_CONTROL, iapmeshv1.Role_ROLE_PROXY}, new(uint32)
	})
	proxy, stolen := w.joined(key, "px-1", "eu-west"), w.joined(key, "ctl-2", "eu-west", iapmeshv1.Role_ROLE_CONTROL)
	must.Do(t, errOf2(w.revoke(iapmeshv1.RevokeTarget_REVOKE_TARGET_NODE, stolen.id(), false)))

	csr, err := keyring.NewCSR(newKey(t))
	must.Do(t, err)
	req := &iapmeshv1.RecoverOwnerRequest{Name: "rescue", Csr: csr}
	for name, j := range map[string]*joiner{"a proxy": proxy, "a revoked control node": stolen} {
		wantKind(t, name, errOf2(w.Provision.RecoverOwner(t.Context(), j.id(), req)), fault.Denied, "control node")
	}

	for range 2 { // the second call is a retry, as after a lost response
		must.Do(t, errOf2(w.Provision.RecoverOwner(t.Context(), w.firstNode.id(), req)))
	}
	if r := w.auditLog.with(audit.KindAdmin, "action", "admin.recover"); len(r) != 1 ||
		r[0].Actor.Subject != "node/"+w.firstNode.id() {
		t.Errorf("admin.recover records = %v, want one by the first control node", r)
	}

	shown := func() bool {
		return slices.ContainsFunc(w.Warnings(t.Context(), w.view()), func(a *iapmeshv1.Warning) bool {
			return strings.Contains(a.Text, "owner rescue was created with the keys of control node")
		})
	}
	must.Do(t, errOf2(w.Provision.RevokeAdmin(t.Context(), &iapmeshv1.RevokeAdminRequest{Admin: "rescue", Reason: "x"})))
	if !shown() {
		t.Error("revoking the recovered owner removed the warning about it, want the warning kept")
	}

	w.clock.advance(73 * time.Hour)
	if shown() {
		t.Error("the warning about the recovered owner is still shown after 73 hours, want it gone")
	}
}
