package backup_test

import (
	"slices"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/action"
	"github.com/iapmesh/iapmesh/node/control/restore/backup"
)

// The effect that an action has on the denials that are recovered from the audit log.
const (
	addsDenial  = "refuses"
	liftsDenial = "takes back"
	noDenial    = "" // the action denies nothing that restoring a snapshot could allow again
)

// denialEffects lists every action of package action; a missing action fails the test. When you add an
// action, state its effect here, and handle it in auditlog.go if it adds a denial.
var denialEffects = map[string]string{
	"revoke.session": noDenial, // a restore ends all earlier sessions
	"revoke.user":    addsDenial, "revoke.node": addsDenial, "revoke.signing_key": addsDenial, "key.revoke": addsDenial,
	"key.suspend":   addsDenial,
	"revoke.device": addsDenial, "device.update-crl": noDenial, // the leader fetches the list again
	"node.quarantine": addsDenial, "node.remove": addsDenial, "node.leave": addsDenial, "node.left": addsDenial,
	"admin.revoke": addsDenial, "snapshot.confirm": addsDenial,
	"revocation.lift": liftsDenial, "key.resume": liftsDenial, "node.release": liftsDenial,
	"control.transfer": noDenial, "admin.issue": noDenial, "admin.login": noDenial, "admin.renew": noDenial,
	"apply":      noDenial,
	"secret.set": noDenial, "secret.delete": noDenial, "key.issue": noDenial, "key.approve": noDenial,
	"key.rotate": addsDenial, "key.close-proposal": addsDenial, // what matters is the key's successor
	"key.schedule": noDenial, "key.rotate-request": noDenial, "key.propose": noDenial, "node.rebind": noDenial,
	"node.recover": noDenial,
	"ca.prepare":   noDenial, "gossip.install": noDenial, "group.rotate": noDenial, "group.remove-members": noDenial,
	"change.in_force": noDenial, "rotation.force": noDenial, "signing-key": noDenial, "signing-key.rotate": noDenial,
	"ssh-ca.rotate": noDenial,
	// A node reports its denials again.
	"snapshot.save": noDenial, "snapshot.restore": noDenial, "snapshot.report-denials": noDenial,
	"node.add-role": noDenial, "admin.recover": noDenial, "store.export-sign-ins": noDenial,
	"feature.enable": noDenial,
	"history.settle": noDenial, "history.missing": noDenial, "node.move": noDenial, "store.end-writes": noDenial,
	"webhook.test": noDenial, "webhook.drop": noDenial,
	"connection.end":            noDenial,
	"audit.accept-loss":         noDenial,
	"resource.read-private-key": noDenial, "control.transfer-request": noDenial, "state.migrate": noDenial,
	"revoke.known_keys":    noDenial, // the command failed, and will be repeated
	"revoke.late_sign_ins": noDenial, // a restore ends all earlier sign-ins
	"ca.activate":          noDenial, "ca.prune": noDenial, "gossip.use": noDenial, "gossip.remove": noDenial,
	"certificate.obtain": noDenial,
	// A restore ends all memberships.
	"access.request": noDenial, "access.approve": noDenial, "access.refuse": noDenial, "access.withdraw": noDenial,
	"access.end": noDenial,
}

func TestEveryActionHasKnownEffectOnDenials(t *testing.T) {
	t.Parallel()
	var acts []action.Row
	for _, a := range action.All() {
		if a.Row().Name != "" { // a join has no action name
			acts = append(acts, a.Row())
		}
	}

	for _, act := range acts {
		meaning, known := denialEffects[act.Name]
		if !known {
			t.Errorf("action %q is missing from denialEffects: add it, and handle it in auditlog.go if it adds a denial",
				act.Name)
			continue
		}
		if meaning != noDenial && !slices.Contains([]audit.Kind{audit.KindRevocation, audit.KindAdmin,
			audit.KindRotation}, act.Kind) {
			t.Errorf("action %q is recorded with the kind %s, which Remembered does not query; want revocation, admin or rotation",
				act.Name, act.Kind)
		}

		record := audit.Record{Time: time.Unix(1, 0), Detail: map[string]string{
			"action": act.Name, "value": "x", "id": "x", "key": "x", "node": "x", "kind": "subject", "except": "x",
			"cascade": "keep", "block": "yes",
		}}
		if got := len(backup.FromRecords([]audit.Record{record},
			backup.Writers{"": true})) > 0; got != (meaning == addsDenial) {
			t.Errorf("action %q: FromRecords returns a denial = %t, want %t", act.Name, got, meaning == addsDenial)
		}
	}

	for name := range denialEffects {
		if !slices.ContainsFunc(acts, func(a action.Row) bool { return a.Name == name }) {
			t.Errorf("denialEffects lists %q, which is not an action: remove it", name)
		}
	}
}
