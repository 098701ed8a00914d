// Package action lists all that the leader does and records: the name of each action in the audit log, and
// whether it may be done while that log has no room. It has no I/O. Package txn enforces the table
// (docs/decisions/0068-a-change-is-committed-with-its-record.md).
package action

import "github.com/iapmesh/iapmesh/audit"

// Effect says what becomes of an action while the audit log has no room for its record.
type Effect int

// The effects. The zero value is the strictest.
const (
	Grants    Effect = iota // it can give access, or reveals a secret: it is refused
	TakesAway               // it only takes access away: it is done, and its record waits
	Essential               // the mesh needs it to keep running, or to get room again: the same
)

// Action is a row of the table. One name has two rows if its effect depends on the request.
type Action int

// The actions. A new one needs a row in table.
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
	Name   string // the detail "action" of its record. Joins have none
	Kind   audit.Kind
	Effect Effect
	// A second record, InForce, follows when every node has the change.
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

var table = [end]Row{ // never written
	Apply:          {"apply", admin, Grants, once},
	ApplyRemoval:   {"apply", admin, TakesAway, once}, // removes only what lets people in, or adds a deny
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
	// The rotator has replaced the secret already. If this were refused, no node could join with it.
	CompleteRotation: {"key.rotate", rotation, Essential, followed},
	CloseProposal:    {"key.close-proposal", rotation, TakesAway, once},
	SuspendKey:       {"key.suspend", admin, TakesAway, followed},
	ResumeKey:        {"key.resume", admin, Grants, followed},
	RevokeKey:        {"key.revoke", revocation, TakesAway, followed},

	Join:           {"", join, Grants, once},
	JoinAggregator: {"", join, Essential, once},
	RefuseJoin:     {"", join, TakesAway, once},
	AddNodeRole:    {"node.add-role", admin, Essential, followed}, // only the role aggregator can be added
	RebindNode:     {"node.rebind", admin, Grants, followed},
	FollowRotation: {"node.rebind", rotation, Essential, once},
	MoveNode:       {"node.move", admin, Essential, once},
	RecoverNode:    {"node.recover", admin, Essential, once}, // by the renewal of its certificate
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
	RevokeKnownKeys:  {"revoke.known_keys", revocation, TakesAway, once}, // a RevokeNode that was interrupted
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
	DropWebhookMessage: {"webhook.drop", admin, Essential, once}, // else the state would grow without a bound

	// The mesh's own keys never leave it. A new one only makes a stolen one useless.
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

	SaveSnapshot:       {"snapshot.save", admin, Grants, once},
	RestoreSnapshot:    {"snapshot.restore", admin, Grants, once},
	ConfirmRestore:     {"snapshot.confirm", admin, Grants, once},
	ReportDenials:      {"snapshot.report-denials", revocation, TakesAway, once},
	EndWrites:          {"store.end-writes", admin, Grants, once},
	ResumeWrites:       {"store.end-writes", admin, Essential, once}, // else nothing could be revoked
	ExportSignIns:      {"store.export-sign-ins", admin, Grants, once},
	MigrateState:       {"state.migrate", admin, Essential, once},
	EnableFeature:      {"feature.enable", admin, Grants, followed},
	AcceptLoss:         {"audit.accept-loss", admin, Grants, once},
	NoteMissingCommits: {"history.missing", admin, Essential, once},
	SettleLostCommits:  {"history.settle", admin, Grants, once},
	RequestTransfer:    {"control.transfer-request", admin, Essential, once},
	Transfer:           {"control.transfer", admin, Essential, once},
	InForce:            {"change.in_force", admin, Essential, once}, // its record gets the kind of the change
}

// Row returns the action's row. It is zero for a value that is no action.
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

// Upkeep says why a commit needs no record of its own. Such a commit is never refused for lack of room.
type Upkeep int

// All that is committed without a record.
const (
	// A node that has joined confirms it, renews its certificate, or reports its features, its next key
	// or the end of its audit log.
	OfNodes Upkeep = iota + 1
	// The mesh makes a key of its own, encrypts it for its members, or stores the files of ACME.
	OfKeys
	// Something has expired, or gets the right date after a jump of the clock.
	Expiry
	// How far the logs of control nodes reach, and what they have lost.
	OfHistory
	// An upgrade writes down what is in force already.
	OfUpgrade
	// A message to a webhook was delivered, has failed, or is out of date.
	OfWebhooks
	// A revocation list of devices has only new dates, or its CA is gone.
	OfDeviceCRLs
	// A sign-in has ended or changed, so proxies must not renew its older tokens without a leader.
	OfSignIns
	// The time of the last snapshot, or of the last use of a stored profile.
	OfActivity
	// Another commit of the same action has the record: resources before their manifest, a restore's batches.
	Step
)
