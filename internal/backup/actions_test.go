package backup_test

import (
	"slices"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/action"
	"github.com/iapmesh/iapmesh/internal/backup"
)

// The effect that an action has on the denials that are recovered from the audit log.
const (
	refuses = "refuses"
	takes   = "takes back"
	neither = "" // the action denies nothing that restoring a snapshot could allow again
)

// denialEffects lists every action of package action; a missing action fails the test. When you add an
// action, state its effect here, and handle it in auditlog.go if it adds a denial.
var meanings = map[string]string{
	"revoke.session": neither, // a restore ends all earlier sessions
	"revoke.user":    refuses, "revoke.node": refuses, "revoke.signing_key": refuses, "key.revoke": refuses,
	"key.suspend":   refuses,
	"revoke.device": refuses, "device.update-crl": neither, // the leader fetches the list again
	"node.quarantine": refuses, "node.remove": refuses, "node.leave": refuses, "node.left": refuses,
	"admin.revoke": refuses, "snapshot.confirm": refuses,
	"revocation.lift": takes, "key.resume": takes, "node.release": takes,
	"control.transfer": neither, "admin.issue": neither, "admin.login": neither, "admin.renew": neither,
	"apply":      neither,
	"secret.set": neither, "secret.delete": neither, "key.issue": neither, "key.approve": neither,
	"key.rotate": refuses, "key.close-proposal": refuses, // what matters is the key's successor
	"key.schedule": neither, "key.rotate-request": neither, "key.propose": neither, "node.rebind": neither,
	"node.recover": neither,
	"ca.prepare":   neither, "gossip.install": neither, "group.rotate": neither, "group.remove-members": neither,
	"change.in_force": neither, "rotation.force": neither, "signing-key": neither, "signing-key.rotate": neither,
	"ssh-ca.rotate": neither,
	// A node reports its denials again.
	"snapshot.save": neither, "snapshot.restore": neither, "snapshot.report-denials": neither,
	"node.add-role": neither, "admin.recover": neither, "store.export-sign-ins": neither,
	"feature.enable": neither,
	"history.settle": neither, "history.missing": neither, "node.move": neither, "store.end-writes": neither,
	"webhook.test": neither, "webhook.drop": neither,
	"connection.end":            neither,
	"audit.accept-loss":         neither,
	"resource.read-private-key": neither, "control.transfer-request": neither, "state.migrate": neither,
	"revoke.known_keys":    neither, // the command failed, and will be repeated
	"revoke.late_sign_ins": neither, // a restore ends all earlier sign-ins
	"ca.activate":          neither, "ca.prune": neither, "gossip.use": neither, "gossip.remove": neither,
	"certificate.obtain": neither,
	// A restore ends all memberships.
	"access.request": neither, "access.approve": neither, "access.refuse": neither, "access.withdraw": neither,
	"access.end": neither,
}

func TestEveryActOfControlIsUnderstood(t *testing.T) {
	t.Parallel()
	var acts []action.Row
	for _, a := range action.All() {
		if a.Row().Name != "" { // a join has no action name
			acts = append(acts, a.Row())
		}
	}

	for _, act := range acts {
		meaning, known := meanings[act.Name]
		if !known {
			t.Errorf("action %q is missing from denialEffects: add it, and handle it in auditlog.go if it adds a denial",
				act.Name)
			continue
		}
		if meaning != neither && !slices.Contains([]audit.Kind{audit.KindRevocation, audit.KindAdmin,
			audit.KindRotation}, act.Kind) {
			t.Errorf("action %q is recorded with the kind %s, which Remembered does not query; want revocation, admin or rotation",
				act.Name, act.Kind)
		}

		record := audit.Record{Time: time.Unix(1, 0), Detail: map[string]string{
			"action": act.Name, "value": "x", "id": "x", "key": "x", "node": "x", "kind": "subject", "except": "x",
			"cascade": "keep", "block": "yes",
		}}
		if got := len(backup.FromRecords([]audit.Record{record},
			backup.Writers{"": true})) > 0; got != (meaning == refuses) {
			t.Errorf("action %q: FromRecords returns a denial = %t, want %t", act.Name, got, meaning == refuses)
		}
	}

	for name := range meanings {
		if !slices.ContainsFunc(acts, func(a action.Row) bool { return a.Name == name }) {
			t.Errorf("denialEffects lists %q, which is not an action: remove it", name)
		}
	}
}
