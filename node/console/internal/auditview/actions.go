package auditview

import (
	"cmp"
	"time"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/node/console/internal/ui"
)

// actionSentence describes a search, or an action on a user's access. It returns "" for other actions.
func actionSentence(r *audit.Record) (text string) {
	d := r.Detail
	user, group := cmp.Or(d["email"], d["user"], "anonymous"), d["group"]
	length := cmp.Or(d["granted"], d["duration"])
	if parsed, err := time.ParseDuration(length); err == nil {
		length = phrase.Duration(parsed)
	}

	switch d["action"] {
	case audit.ActionSearch, audit.ActionExport, audit.ActionSummarize:
		text = "Filter: " + d["filter"]
	case "connection.end":
		text = "The connection was from " + user + " to " + d["route"] + "."
	case "access.end", "access.withdraw":
		text = "It was for " + user + " in " + group + "."
	case "access.request", "access.refuse", "access.approve":
		switch added := user + " was added to " + group + " for " + length; {
		case d["approval"] == "1 of 2":
			text = user + " needs a second approval to join " + group + " for " + length + "."
		case d["granted"] == "" || d["action"] == "access.refuse":
			text = user + " requested " + group + " for " + length + "."
		case d["self_approval"] == "yes":
			text = added + ", without an approver."
		case d["first_approver"] != "":
			text = added + ". The first approver was " + d["first_approver"] + "."
		default:
			text = added + "."
		}
	default:
		return ""
	}

	text = phrase.Clip(text, 2*ui.MaxDetail)
	if d["reason"] != "" {
		text += " Reason: “" + ui.Clip(d["reason"]) + "”"
	}
	return text
}

// actionWords maps action names to display text. It covers each name in package action, and the actions that
// are recorded without a commit. Unknown actions from other releases are shown by name, as in the CLI.
var actionWords = map[string]string{ // read-only
	"access.approve":            "Approved temporary access",
	"access.end":                "Ended temporary access",
	"access.refuse":             "Refused temporary access",
	"access.request":            "Requested temporary access",
	"access.withdraw":           "Withdrew temporary access",
	"admin.issue":               "Created an administrator",
	"admin.login":               "Signed in to the CLI as an administrator",
	"admin.recover":             "Recovered an owner's access",
	"admin.renew":               "Renewed an administrator's certificate",
	"admin.revoke":              "Revoked an administrator",
	"apply":                     "Applied a configuration",
	"audit.accept-loss":         "Accepted a loss of audit records",
	"audit.export":              "Exported or verified the audit log",
	"audit.search":              "Searched the audit log",
	"audit.summarize":           "Counted audit records",
	"ca.activate":               "Activated a new CA",
	"ca.prepare":                "Prepared a new CA",
	"ca.prune":                  "Removed an old CA",
	"call.denied":               "Tried an administrative call",
	"certificate.obtain":        "Obtained a certificate",
	"change.in_force":           "A change is in force everywhere",
	"connection.end":            "Ended a connection",
	"console.sign_in":           "Console sign-in",
	"control.transfer":          "Transferred leadership",
	"control.transfer-request":  "Requested a leadership transfer",
	"device.update-crl":         "Updated the device revocation list",
	"feature.enable":            "Enabled a feature",
	"gossip.install":            "Installed a new gossip key",
	"gossip.remove":             "Removed an old gossip key",
	"gossip.use":                "Activated a new gossip key",
	"group.remove-members":      "Removed nodes' access to a shared key",
	"group.rotate":              "Rotated a shared key",
	"history.missing":           "Detected missing commits",
	"history.settle":            "Resolved lost commits",
	"join":                      "A node asked to join",
	"key.approve":               "Approved a key",
	"key.close-proposal":        "Closed a key proposal",
	"key.issue":                 "Issued a key",
	"key.propose":               "Proposed a successor key",
	"key.resume":                "Resumed a key",
	"key.revoke":                "Revoked a key",
	"key.rotate":                "Rotated a key",
	"key.rotate-request":        "Requested a key rotation",
	"key.schedule":              "Set a key's rotation schedule",
	"key.suspend":               "Suspended a key",
	"node.add-role":             "Granted a role to a node",
	"node.leave":                "A node left the mesh",
	"node.left":                 "Marked an unresponsive node as gone",
	"node.move":                 "A node has a new address",
	"node.quarantine":           "Quarantined a node",
	"node.rebind":               "Bound a node to another key",
	"node.recover":              "A node rejoined",
	"node.release":              "Released a node",
	"node.remove":               "Removed a node",
	"recording.denied":          "Tried to read a recording",
	"recording.read":            "Read a recording",
	"resource.read-private-key": "Read a private key",
	"revocation.lift":           "Lifted a revocation",
	"revoke.device":             "Revoked a device",
	"revoke.known_keys":         "Revoked the keys that a node held",
	"revoke.late_sign_ins":      "Ended sign-ins that had not reached the leader",
	"revoke.node":               "Revoked a node",
	"revoke.session":            "Ended a session",
	"revoke.signing_key":        "Revoked a signing key",
	"revoke.user":               "Revoked a user",
	"rotation.force":            "Forced a rotation",
	"secret.delete":             "Deleted a secret",
	"secret.set":                "Set a secret",
	"signing-key":               "Advanced a signing key rotation",
	"signing-key.rotate":        "Requested new signing keys",
	"snapshot.confirm":          "Confirmed a restore",
	"snapshot.report-denials":   "Reported revocations after a restore",
	"snapshot.restore":          "Restored a snapshot",
	"snapshot.save":             "Saved a snapshot",
	"ssh-ca.rotate":             "Rotated an SSH CA",
	"state.migrate":             "Migrated the state",
	"store.end-writes":          "Stopped or resumed writes to the store",
	"store.export-sign-ins":     "Exported the sign-ins",
	"webhook.drop":              "Dropped a message to a webhook",
	"webhook.test":              "Sent a test message to a webhook",
}
