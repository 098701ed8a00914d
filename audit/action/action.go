// Package action lists every action that the leader performs and records, with its name in the audit log and
// whether it is allowed while that log is full. It does no I/O. Package txn enforces the table
// (docs/decisions/0068-a-change-is-committed-with-its-record.md).
package action

import "github.com/iapmesh/iapmesh/audit"

// Effect determines whether an action is allowed while the audit log is too full to record it.
type Effect int

// The values of Effect. The zero value is the strictest.
const (
	Grants    Effect = iota // may grant access or reveal a secret, so it is refused
	TakesAway               // only removes access, so it is allowed and recorded later
	Essential               // needed to keep the mesh running or to free up space; treated like TakesAway
)

// Action identifies a row of the action table. Two actions share a name if the effect depends on the request.
type Action int

// The actions. Each new action needs a row in table.
const (
	Apply Action = iota + 1
	ApplyRemoval
	ReadPrivateKey
	SetSecret
	DeleteSecret

	IssueAdmin
	RenewAdmin
	RecoverOwner
	RevokeAdmin
	BeginAdminSession

	IssueKey
	IssueAggregatorKey
	ApproveKey
	ApproveAggregatorKey
	RotateKey
	ScheduleKey
	RequestKeyRotation
	ProposeKey
	CompleteRotation
	CloseProposal
	SuspendKey
	ResumeKey
	RevokeKey

	Join
	JoinAggregator
	RefuseJoin
	AddNodeRole
	RebindNode
	FollowRotation
	MoveNode
	RecoverNode
	ReleaseNode
	QuarantineNode
	RemoveNode
	Leave
	NodeLeft

	RevokeSession
	SignOut
	RevokeUser
	RevokeDevice
	UpdateDeviceCRL
	RevokeNode
	RevokeKnownKeys
	RevokeSigningKey
	RevokeSSHCA
	LiftRevocation
	EndConnection

	RequestAccess
	ApproveAccess
	RefuseAccess
	WithdrawAccess
	EndAccess

	TestWebhook
	DropWebhookMessage

	PrepareCA
	ActivateCA
	PruneCA
	InstallGossipKey
	UseGossipKey
	RemoveGossipKey
	RotateGroup
	RemoveGroupMembers
	RotateSigningKeys
	MoveSigningKey
	RotateSSHCA
	ForceRotation
	ObtainCertificate

	SaveSnapshot
	RestoreSnapshot
	ConfirmRestore
	ReportDenials
	EndWrites
	ResumeWrites
	ExportSignIns
	MigrateState
	EnableFeature
	AcceptLoss
	NoteMissingCommits
	SettleLostCommits
	RequestTransfer
	Transfer
	InForce
	EndLateSignIns

	end
)

// Row describes an action.
type Row struct {
	Name   string // value of the record's "action" detail; empty for joins
	Kind   audit.Kind
	Effect Effect
	// Followed indicates that a second record, InForce, is written once the change has reached every node.
	Followed bool
}

const (
	admin      = audit.KindAdmin
	join       = audit.KindJoin
	revocation = audit.KindRevocation
	rotation   = audit.KindRotation

	followed = true
	once     = false
)

var table = [end]Row{ // read-only
	Apply:          {"apply", admin, Grants, once},
	ApplyRemoval:   {"apply", admin, TakesAway, once}, // only removes grants or adds a deny rule
	ReadPrivateKey: {"resource.read-private-key", admin, Grants, once},
	SetSecret:      {"secret.set", admin, Grants, once},
	DeleteSecret:   {"secret.delete", admin, TakesAway, once},

	IssueAdmin:   {"admin.issue", admin, Grants, followed},
	RenewAdmin:   {"admin.renew", admin, Essential, once},
	RecoverOwner: {"admin.recover", admin, Essential, followed},
	RevokeAdmin:  {"admin.revoke", admin, TakesAway, followed},

	BeginAdminSession: {"admin.login", admin, Grants, once},

	IssueKey:             {"key.issue", admin, Grants, followed},
	IssueAggregatorKey:   {"key.issue", admin, Essential, followed},
	ApproveKey:           {"key.approve", admin, Grants, once},
	ApproveAggregatorKey: {"key.approve", admin, Essential, once},
	RotateKey:            {"key.rotate", rotation, Grants, followed},
	ScheduleKey:          {"key.schedule", admin, Grants, once},
	RequestKeyRotation:   {"key.rotate-request", rotation, Grants, once},
	ProposeKey:           {"key.propose", rotation, Grants, once},
	// The rotating node has already stored the new key's secret. If this action were refused, no node could
	// join with that secret.
	CompleteRotation: {"key.rotate", rotation, Essential, followed},
	CloseProposal:    {"key.close-proposal", rotation, TakesAway, once},
	SuspendKey:       {"key.suspend", admin, TakesAway, followed},
	ResumeKey:        {"key.resume", admin, Grants, followed},
	RevokeKey:        {"key.revoke", revocation, TakesAway, followed},

	Join:           {"", join, Grants, once},
	JoinAggregator: {"", join, Essential, once},
	RefuseJoin:     {"", join, TakesAway, once},
	AddNodeRole:    {"node.add-role", admin, Essential, followed}, // only the aggregator role can be added
	RebindNode:     {"node.rebind", admin, Grants, followed},
	FollowRotation: {"node.rebind", rotation, Essential, once},
	MoveNode:       {"node.move", admin, Essential, once},
	RecoverNode:    {"node.recover", admin, Essential, once}, // happens when the node renews its certificate
	ReleaseNode:    {"node.release", admin, Grants, followed},
	QuarantineNode: {"node.quarantine", revocation, TakesAway, followed},
	RemoveNode:     {"node.remove", admin, TakesAway, followed},
	Leave:          {"node.leave", admin, TakesAway, once},
	NodeLeft:       {"node.left", admin, TakesAway, once},

	RevokeSession:    {"revoke.session", revocation, TakesAway, followed},
	SignOut:          {"revoke.session", revocation, TakesAway, once},
	EndLateSignIns:   {"revoke.late_sign_ins", revocation, TakesAway, once},
	RevokeUser:       {"revoke.user", revocation, TakesAway, followed},
	RevokeDevice:     {"revoke.device", revocation, TakesAway, followed},
	UpdateDeviceCRL:  {"device.update-crl", revocation, Essential, once},
	RevokeNode:       {"revoke.node", revocation, TakesAway, followed},
	RevokeKnownKeys:  {"revoke.known_keys", revocation, TakesAway, once}, // completes an interrupted RevokeNode
	RevokeSigningKey: {"revoke.signing_key", revocation, TakesAway, followed},
	RevokeSSHCA:      {"revoke.signing_key", revocation, TakesAway, once},
	LiftRevocation:   {"revocation.lift", admin, Grants, followed},
	EndConnection:    {"connection.end", admin, TakesAway, once},

	RequestAccess:  {"access.request", admin, Grants, once},
	ApproveAccess:  {"access.approve", admin, Grants, once},
	RefuseAccess:   {"access.refuse", admin, TakesAway, once},
	WithdrawAccess: {"access.withdraw", admin, TakesAway, once},
	EndAccess:      {"access.end", admin, TakesAway, once},

	TestWebhook:        {"webhook.test", admin, Grants, once},
	DropWebhookMessage: {"webhook.drop", admin, Essential, once}, // keeps the state from growing without bound

	// The mesh's internal keys never leave the mesh, so rotating them grants nothing and only invalidates
	// stolen keys.
	PrepareCA:          {"ca.prepare", rotation, Essential, once},
	ActivateCA:         {"ca.activate", rotation, Essential, once},
	PruneCA:            {"ca.prune", rotation, TakesAway, once},
	InstallGossipKey:   {"gossip.install", rotation, Essential, once},
	UseGossipKey:       {"gossip.use", rotation, Essential, once},
	RemoveGossipKey:    {"gossip.remove", rotation, TakesAway, once},
	RotateGroup:        {"group.rotate", rotation, Essential, once},
	RemoveGroupMembers: {"group.remove-members", rotation, TakesAway, once},
	RotateSigningKeys:  {"signing-key.rotate", rotation, Essential, followed},
	MoveSigningKey:     {"signing-key", rotation, Essential, once},
	RotateSSHCA:        {"ssh-ca.rotate", rotation, Essential, once},
	ForceRotation:      {"rotation.force", rotation, Essential, once},
	ObtainCertificate:  {"certificate.obtain", rotation, Essential, once},

	SaveSnapshot:    {"snapshot.save", admin, Grants, once},
	RestoreSnapshot: {"snapshot.restore", admin, Grants, once},
	ConfirmRestore:  {"snapshot.confirm", admin, Grants, once},
	ReportDenials:   {"snapshot.report-denials", revocation, TakesAway, once},
	EndWrites:       {"store.end-writes", admin, Grants, once},
	// Nothing can be revoked until writes resume.
	ResumeWrites:       {"store.end-writes", admin, Essential, once},
	ExportSignIns:      {"store.export-sign-ins", admin, Grants, once},
	MigrateState:       {"state.migrate", admin, Essential, once},
	EnableFeature:      {"feature.enable", admin, Grants, followed},
	AcceptLoss:         {"audit.accept-loss", admin, Grants, once},
	NoteMissingCommits: {"history.missing", admin, Essential, once},
	SettleLostCommits:  {"history.settle", admin, Grants, once},
	RequestTransfer:    {"control.transfer-request", admin, Essential, once},
	Transfer:           {"control.transfer", admin, Essential, once},
	// An InForce record has the same audit kind as the change that it confirms.
	InForce: {"change.in_force", admin, Essential, once},
}

// Row returns the action's row, or the zero Row if a is not a valid action.
func (a Action) Row() Row {
	if a <= 0 || a >= end {
		return Row{}
	}
	return table[a]
}

// All lists the actions.
func All() []Action {
	var all []Action
	for a := Apply; a < end; a++ {
		all = append(all, a)
	}
	return all
}

// Upkeep is the reason why a commit needs no audit record of its own. Such a commit is never refused because
// the audit log is full.
type Upkeep int

// The kinds of commits that have no audit record.
const (
	// OfNodes covers a joined node confirming its join, renewing its certificate, or reporting its features,
	// its next key or the end of its audit log.
	OfNodes Upkeep = iota + 1
	// OfKeys covers the mesh generating an internal key, encrypting it for its recipients, or storing ACME
	// files.
	OfKeys
	// Expiry covers commits that clean up expired entries in the replicated state, or that correct the
	// entries' timestamps after a clock jump.
	Expiry
	// OfHistory covers recording how far each control node's log reaches, and which commits were lost.
	OfHistory
	// OfWebhooks covers a webhook message being delivered, failing or becoming obsolete.
	OfWebhooks
	// OfDeviceCRLs covers a device CRL in which only the dates changed, or whose CA was removed.
	OfDeviceCRLs
	// OfSignIns covers marking a sign-in as ended or changed, so that proxies do not renew its older tokens
	// without a leader.
	OfSignIns
	// OfActivity covers storing the time of the last snapshot, or of a stored profile's last use.
	OfActivity
	// Step covers part of an action that another commit records, such as resources written before their
	// manifest, or the batches of a restore.
	Step
)
