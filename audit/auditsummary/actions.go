package auditsummary

import (
	"cmp"
	"strings"
	"time"
	"unicode"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/auditfacts"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/keyring"
)

// controlPlane describes a record of a control node. The reason that the caller gave comes last, so that it
// cannot be mistaken for a part of the sentence.
func (s *summary) controlPlane() string {
	if attempt := s.attempt(); attempt != "" {
		return attempt
	}

	for _, describe := range []func() string{
		s.configurationAction, s.adminAction, s.revocationAction, s.accessAction, s.keyAction, s.nodeAction,
		s.rotationAction, s.stateAction,
	} {
		if text := describe(); text != "" {
			return text + optional(": ", s.field("reason"))
		}
	}
	return "Recorded the action " + clip(s.facts.Action) + optional(": ", s.field("reason"))
}

// attempt describes an action that was refused or failed. It returns "" for an action that took effect.
func (s *summary) attempt() string {
	switch action := s.facts.Action; {
	case action == "call.denied":
		return s.deniedCall()
	case action == "recording.denied":
		return "Tried to read " + named("a recording", s.field("request"))
	case s.succeeded():
		return ""
	case action == string(audit.KindJoin):
		return "Tried to join the mesh"
	case action == "console.sign_in":
		return "Tried to sign in to the console"
	case action == "admin.login":
		return "Tried to sign in to the CLI"
	default:
		return "Tried the action " + clip(action)
	}
}

func (s *summary) deniedCall() string {
	switch call := s.field("call"); call {
	case "console":
		return "Tried to use the console"
	case "connect":
		return "Tried to connect with a stored profile"
	default:
		return "Tried to call " + cmp.Or(call, "the API")
	}
}

func (s *summary) configurationAction() string {
	secret := named("a secret", s.field("name")) + optional(" for ", s.field("group"))

	switch s.facts.Action {
	case "apply":
		return s.apply()
	case "resource.read-private-key":
		return "Read a resource that contains a private key"
	case "secret.set":
		return "Set " + secret
	case "secret.delete":
		return "Deleted " + secret
	case "feature.enable":
		return "Enabled " + named("a feature", s.field("feature"))
	case "webhook.test": // recorded before the message is sent
		return "Requested a webhook test" + optional(" for ", s.field("group"))
	case "webhook.drop":
		return "Dropped a webhook message" + optional(" for ", s.field("group"))
	}
	return ""
}

// apply describes an apply's list of changes, such as "create Route/wiki, delete Policy/old".
func (s *summary) apply() string {
	changes, listed := s.record.Detail["changes"]
	if listed && changes == "" {
		return "Applied the configuration without changes"
	}

	resources := map[string][]string{} // by verb
	for change := range strings.SplitSeq(changes, ", ") {
		verb, ref, _ := strings.Cut(change, " ")
		resources[verb] = append(resources[verb], resourceName(ref))
	}

	var clauses []string
	for _, verb := range []string{"create", "update", "delete", "adopt"} {
		if names := resources[verb]; names != nil {
			clauses = append(clauses, strings.TrimSuffix(verb, "e")+"ed "+list(names))
			delete(resources, verb)
		}
	}
	if len(clauses) == 0 {
		return "Applied a configuration"
	}

	// A verb is unknown if a newer release added it, or if the list was truncated.
	if len(resources) > 0 || s.facts.Lacks&auditfacts.LacksRoutes != 0 {
		clauses = append(clauses, "made other changes")
	}
	text := strings.Join(clauses, "; ")
	return strings.ToUpper(text[:1]) + text[1:]
}

// resourceName turns "IdentityProvider/okta" into "identity provider okta".
func resourceName(ref string) string {
	kind, name, _ := strings.Cut(clip(ref), "/")
	if kind == "Settings" {
		return "the settings"
	}

	var words strings.Builder
	for i, r := range kind {
		if i > 0 && unicode.IsUpper(r) && unicode.IsLower(rune(kind[i-1])) {
			words.WriteByte(' ')
		}
		words.WriteRune(unicode.ToLower(r))
	}
	return words.String() + optional(" ", name)
}

func (s *summary) adminAction() string {
	admin := named("an administrator", s.field("name"))

	switch s.facts.Action {
	case "admin.issue":
		return "Created " + admin + optional(" with the role ", s.field("role"))
	case "admin.renew":
		return "Renewed the certificate of " + admin
	case "admin.recover":
		return "Recovered access as " + named("an owner", s.field("name"))
	case "admin.revoke":
		return "Revoked " + admin
	case "admin.login":
		return "Signed in to the CLI" + optional(" as ", s.field("role"))
	case "console.sign_in":
		return "Signed in to the console"
	case audit.ActionSearch:
		return "Searched the audit log" + optional(": ", s.field("filter"))
	case audit.ActionExport:
		return "Exported or verified the audit log" + optional(": ", s.field("filter"))
	case audit.ActionSummarize:
		return "Counted audit records" + optional(": ", s.field("filter"))
	case audit.ActionReadRecording: // recorded even if there is no such recording
		return "Requested " + named("a recording", s.field("request"))
	}
	return ""
}

func (s *summary) revocationAction() string {
	device, node := named("a device", s.field("value")), named("a node", s.nodeName("value"))

	switch s.facts.Action {
	case "revoke.user":
		approvals := when(s.is("end_approved", "yes"), ", including the temporary access that they approved")
		if s.is("block", "yes") {
			return "Blocked " + s.user() + approvals
		}
		return "Revoked the sessions of " + s.user() + approvals
	case "revoke.session":
		if s.facts.Target == "" {
			return "Ended " + named("a session", s.field("value"))
		}
		return "Ended a session of " + s.user()
	case "revoke.device":
		if s.is("block", "yes") {
			return "Blocked " + device
		}
		return "Revoked the sessions of " + device
	case "revocation.lift":
		return s.lift()
	case "revoke.late_sign_ins":
		return "Ended sign-ins that had not reached the leader"
	case "revoke.node":
		return "Revoked " + node
	case "revoke.known_keys": // the node itself is not revoked yet
		return "Revoked signing keys that " + node + " held"
	case "revoke.signing_key":
		return "Revoked " + named("a signing key", s.field("value"))
	case "device.update-crl":
		return "Updated the revocation list of " + named("a device authority", s.field("authority"))
	case "connection.end": // recorded before the proxy is asked, which can fail
		return "Asked to end the connection of " + s.user() + optional(" to ", s.field("route"))
	}
	return ""
}

func (s *summary) lift() string {
	target := s.user()
	switch keyring.RevocationKind(s.record.Detail["kind"]) {
	case keyring.RevokeDevice:
		target = named("a device", s.field("value"))
	case keyring.RevokeSession:
		target = named("a session", s.field("value"))
	case keyring.RevokeSubject:
	}

	if s.is("unblocked", "yes") {
		return "Unblocked " + target
	}
	return "Lifted the revocation of " + target
}

func (s *summary) accessAction() string {
	group := cmp.Or(s.field("group"), "a group")
	length := optional(" for ", cmp.Or(s.duration("granted"), s.duration("duration")))

	switch s.facts.Action {
	case "access.request":
		return "Requested membership of " + group + optional(" for ", s.duration("duration"))
	case "access.approve":
		if s.is("approval", "1 of 2") {
			return "Gave the first of two approvals to add " + s.user() + " to " + group + length
		}
		return "Added " + s.user() + " to " + group + length +
			when(s.is("self_approval", "yes"), ", without an approver") +
			optional(", after a first approval by ", s.field("first_approver"))
	case "access.refuse":
		return "Refused the request of " + s.user() + " to join " + group
	case "access.withdraw":
		return "Withdrew the request or membership of " + s.user() + " in " + group
	case "access.end":
		return "Ended the request or membership of " + s.user() + " in " + group
	}
	return ""
}

func (s *summary) keyAction() string {
	key := s.key("key")
	if name := s.field("name"); name != "" {
		key = "key " + name
	}
	pending := s.is("state", string(keyring.KeyPending))

	switch s.facts.Action {
	case "key.issue":
		return "Issued " + key + s.keyPurpose() + when(pending, ", pending approval")
	case "key.approve":
		return "Approved " + key + s.keyPurpose()
	case "key.rotate":
		if pending {
			return "Issued a successor to " + key + ", pending approval"
		}
		return "Rotated " + key
	case "key.schedule":
		if interval, err := time.ParseDuration(s.field("every")); err == nil && interval == 0 {
			return "Turned off the scheduled rotation of " + key
		}
		return "Scheduled the rotation of " + key + optional(" every ", s.duration("every"))
	case "key.rotate-request":
		return "Requested a rotation of " + key
	case "key.propose":
		return "Proposed a successor to " + key
	case "key.close-proposal":
		return "Withdrew the proposed successor to " + s.key("predecessor")
	case "key.suspend":
		return "Suspended " + key
	case "key.resume":
		return "Resumed " + key
	case "key.revoke":
		return "Revoked " + key + s.cascade()
	}
	return ""
}

// keyPurpose describes the service or the roles of a key, as the end of a sentence.
func (s *summary) keyPurpose() string {
	if service := s.field("service"); service != "" {
		return " for service " + service
	}
	return s.roles(" for the ", "grants")
}

// roles returns prefix followed by the roles in a detail, as in "role proxy", or "" if there are none.
func (s *summary) roles(prefix, field string) string {
	roles := Items(s.field(field))
	return optional(prefix+phrase.Noun(len(roles), "role")+" ", list(roles))
}

// cascade describes what the revocation of a key did to its nodes, as the end of a sentence.
func (s *summary) cascade() string {
	switch keyring.Cascade(s.record.Detail["cascade"]) {
	case keyring.CascadeQuarantine:
		return optional(" and quarantined ", s.nodes("nodes"))
	case keyring.CascadeKill:
		return optional(" and ", s.nodes("nodes"))
	case keyring.CascadeKeep:
		return ", but kept its nodes"
	}
	return ""
}

func (s *summary) nodeAction() string {
	node := named("a node", cmp.Or(s.field("name"), s.nodeName("node")))

	switch s.facts.Action {
	case string(audit.KindJoin):
		if !s.is("decision", "admitted") {
			return "Asked to join the mesh"
		}
		return "Joined the mesh as " + node + optional(" in ", s.field("region")) + s.roles(" with the ", "roles")
	case "node.add-role":
		return "Granted " + named("a role", s.field("role")) + " to " + node
	case "node.rebind":
		if moved := s.nodes("nodes"); moved != "" {
			return "Moved " + moved + " to the successor of " + s.key("from")
		}
		return "Bound " + node + " to " + s.key("key")
	case "node.move":
		return "Changed the addresses of " + node + optional(" to ", s.field("to"))
	case "node.recover":
		return "Readmitted " + node + optional(" after an absence of ", s.duration("away"))
	case "node.release":
		return "Released " + node + " from quarantine"
	case "node.quarantine":
		return "Quarantined " + node
	case "node.remove":
		return "Removed " + node
	case "node.leave":
		return "Left the mesh as " + node
	case "node.left":
		return "Marked " + node + " as gone"
	case "node.stand-down": // release 0.1
		return "The node stopped serving" + optional(" because it was ", s.field("state"))
	case "control.transfer-request":
		return "Requested a leadership transfer" + optional(" to ", s.nodeName("to"))
	case "control.transfer":
		return "Transferred leadership" + optional(" from ", s.nodeName("from")) +
			optional(" to ", s.nodeName("leader"))
	}
	return ""
}

// rotationAction describes the steps in the life of the mesh's internal keys and certificates.
func (s *summary) rotationAction() string {
	switch s.facts.Action {
	case "ca.prepare":
		return "Prepared a new CA"
	case "ca.activate":
		return "Activated a new CA"
	case "ca.prune":
		return "Removed an old CA"
	case "gossip.install":
		return "Installed a new gossip key"
	case "gossip.use":
		return "Activated a new gossip key"
	case "gossip.remove":
		return "Removed an old gossip key"
	case "group.rotate":
		return "Rotated " + s.sharedKey()
	case "group.remove-members":
		gone := s.nodes("gone")
		if s.field("count") != "" { // the list is incomplete
			gone = s.count("count", "node")
		}
		return "Replaced " + s.sharedKey() + " to exclude " + cmp.Or(gone, "former members")
	case "signing-key.rotate":
		return "Requested new signing keys"
	case "signing-key":
		return "Marked " + named("a signing key", s.field("kid")) + " as " +
			cmp.Or(strings.ReplaceAll(s.field("to"), "_", "-"), "changed")
	case "ssh-ca.rotate":
		if s.is("to", string(keyring.SigningAnnounced)) {
			return "Announced a new SSH CA" + optional(" for ", s.region())
		}
		return "Activated a new SSH CA" + optional(" for ", s.region())
	case "rotation.force":
		what := map[string]string{"ca": "the CA", "gossip": "the gossip key", "signing-key": "the signing keys"}
		return "Forced the rotation of " + cmp.Or(what[s.field("rotation")], s.field("rotation"), "a key")
	case "certificate.obtain":
		return "Obtained a certificate" + optional(" for ", s.field("host"))
	}
	return ""
}

// sharedKey names the key of the record's recipient group.
func (s *summary) sharedKey() string {
	switch group := s.field("group"); group {
	case "":
		return "a shared key"
	case keyring.GroupControl:
		return "the control nodes' shared key"
	case keyring.GroupProxies:
		return "the proxies' shared key"
	case keyring.GroupGossip:
		return "the shared key for gossip"
	default:
		return "the shared key for " + s.region()
	}
}

// region turns a recipient group that keyring.AssertionGroup named into "eu-west" or "eu-west/SELECTOR".
func (s *summary) region() string {
	return strings.TrimSuffix(strings.TrimPrefix(s.field("group"), "assert/"), "/_")
}

// stateAction describes backups, recoveries, and the leader's reports about its commits.
func (s *summary) stateAction() string {
	switch s.facts.Action {
	case "snapshot.save":
		return "Saved a snapshot"
	case "snapshot.restore":
		return "Restored a snapshot" + optional(" of revision ", s.field("of_revision"))
	case "snapshot.confirm":
		if s.is("open", "no") {
			return "Confirmed a restore, which had not opened the mesh yet"
		}
		return "Confirmed a restore"
	case "snapshot.report-denials":
		return "Reported " + s.count("records", "revocation") + " that a restore had lost"
	case "store.end-writes":
		if s.is("resume", "yes") {
			return "Resumed writes to the store"
		}
		return "Stopped writes to the store"
	case "store.export-sign-ins":
		return "Exported the sign-ins"
	case "state.migrate":
		return "Migrated the state" + optional(" from release ", s.field("from"))
	case "audit.accept-loss":
		return "Accepted the loss of " + cmp.Or(when(!s.is("records", "0"), s.count("records", "audit record")),
			"audit records")
	case "history.missing":
		return "Found that " + named("a node", cmp.Or(s.field("name"), s.nodeName("node"))) +
			" has seen commits that the leader lacks"
	case "history.settle":
		return "Resolved lost commits"
	case "change.in_force":
		return "Confirmed that " + named("a change", s.field("of")) + " is in force on " + s.count("nodes", "node")
	case "receipt.complete": // release 0.1
		return "Finished tracking the rollout of " + named("a change", s.field("of"))
	case "receipt.prune": // release 0.1
		return "Deleted old rollout receipts"
	}
	return ""
}
