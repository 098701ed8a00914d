package rpctable

import (
	"sync"
	"time"

	"github.com/iapmesh/iapmesh/keyring"
)

// The rate limit on a proxy's requests to store a sign-in at the leader.
const (
	keepSignInEvery = 20 * time.Millisecond
	keepSignInBurst = 5000
)

// ownRecord is the rate limit for calls that update a node's own record or keys.
var ownRecord = Limit{10 * time.Second, 60} // read-only

// rows indexes the table on first use, because most CLI commands never read it.
var rows = sync.OnceValue(func() map[string]Row {
	index := make(map[string]Row, len(table))
	for _, entry := range table {
		index["/iapmesh.v1."+entry.method] = entry.row
	}
	return index
})

// table is read-only. If nodes can call a mutating RPC that has no Limit, a comment explains what limits its
// writes instead.
var table = []struct {
	method string
	row    Row
}{
	{"ClusterService/GetStatus",
		Row{Role: keyring.Viewer, AnsweredBy: ByRequest, Nodes: true, PullRequests: true}},
	{"ClusterService/WatchStatus", Row{Role: keyring.Viewer, AnsweredBy: ByRequest, PullRequests: true}},
	{"ClusterService/ListMembers", Row{Role: keyring.Viewer, AnsweredBy: AnyNode, PullRequests: true}},
	{"ClusterService/WatchRollout", Row{Role: keyring.Viewer, Editors: true, PullRequests: true}},

	// Diagnose makes nodes send outbound requests, some of which contain client secrets.
	{"DoctorService/Diagnose", Row{Role: keyring.Operator, AnsweredBy: AnyNode}},
	{"WebhookService/TestWebhook", Row{Role: keyring.Operator}},

	// An operator must never obtain a key. Anyone who chooses a provisioning key's successor can join nodes
	// with it.
	{"KeyService/ListKeys", Row{Role: keyring.Viewer, AnsweredBy: AnyNode, PullRequests: true}},
	{"KeyService/GetKey", Row{Role: keyring.Viewer, AnsweredBy: AnyNode, PullRequests: true}},
	{"KeyService/IssueKey", Row{Mutates: true, Role: keyring.Owner}},
	{"KeyService/RotateKey", Row{Mutates: true, Role: keyring.Owner}},
	{"KeyService/RevokeKey", Row{Mutates: true, Role: keyring.Owner}},
	{"KeyService/SuspendKey", Row{Mutates: true, Role: keyring.Operator}},
	{"KeyService/ResumeKey", Row{Mutates: true, Role: keyring.Operator}},
	// ApproveKey needs a stored profile, because a person with several SSO accounts must not count as the
	// second administrator.
	{"KeyService/ApproveKey", Row{Mutates: true, Role: keyring.Owner, StoredProfile: true}},
	// This is safe for operators, because the rotating node generates the successor and stores it in a location
	// that an owner configured.
	{"RotationService/RequestKeyRotation", Row{Mutates: true, Role: keyring.Operator}},
	{"RotationService/ScheduleKey", Row{Mutates: true, Role: keyring.Owner}},

	{"KeyService/ListSigningKeys", Row{Role: keyring.Viewer, PullRequests: true}},
	{"KeyService/RotateSigningKeys", Row{Mutates: true, Role: keyring.Operator}},
	{"InternalKeyService/ListAuthorities", Row{Role: keyring.Viewer, PullRequests: true}},
	{"InternalKeyService/ListRecipientGroups", Row{Role: keyring.Viewer, PullRequests: true}},
	{"InternalKeyService/GetGossipRing", Row{Role: keyring.Viewer, PullRequests: true}},
	{"InternalKeyService/RotateAuthority", Row{Mutates: true, Role: keyring.Owner}},
	{"InternalKeyService/RotateRecipientGroup", Row{Mutates: true, Role: keyring.Owner}},
	{"InternalKeyService/RotateGossipKey", Row{Mutates: true, Role: keyring.Owner}},
	{"SSHService/GetSSHCA", Row{Role: keyring.Viewer, PullRequests: true}},
	{"SSHService/RotateSSHCA", Row{Mutates: true, Role: keyring.Owner}},

	{"ConfigService/GetResources", Row{Role: keyring.Viewer, Editors: true, PullRequests: true}},
	{"ConfigService/Apply", Row{Mutates: true, Role: keyring.Owner, Editors: true, PullRequests: true}},
	{"ConfigService/DeleteResource",
		Row{Mutates: true, Role: keyring.Owner, Editors: true, PullRequests: true}},
	{"ConfigService/SetSecret", Row{Mutates: true, Role: keyring.Owner}},
	{"ConfigService/DeleteSecret", Row{Mutates: true, Role: keyring.Owner}},
	{"RegionSecretService/SetRegionSecret", Row{Mutates: true, Role: keyring.Owner}},
	{"RegionSecretService/DeleteRegionSecret", Row{Mutates: true, Role: keyring.Owner}},
	{"CertificateService/ListCertificates", Row{Role: keyring.Viewer}},
	{"ConfigHistoryService/ListConfigChanges", Row{Role: keyring.Viewer, Editors: true, PullRequests: true}},
	{"ConfigHistoryService/GetConfigChange", Row{Role: keyring.Viewer, Editors: true, PullRequests: true}},

	{"RevocationService/ListRevocations", Row{Role: keyring.Viewer, AnsweredBy: AnyNode}},
	{"RevocationService/LiftRevocation", Row{Mutates: true, Role: keyring.Operator}},
	// Revoking a node or a signing key needs an owner: see neededRole in node/control.
	{"RevocationService/Revoke", Row{Mutates: true, Role: keyring.Operator}},
	// The denial is authorized by its signer's role (keyring.Snapshot.CheckDenial). It needs a stored profile
	// because proxies verify the signature and do not know about sessions. Nodes forward denials to each other,
	// and each denial is written once.
	{"RevocationService/Deny",
		Row{Mutates: true, Role: keyring.Viewer, StoredProfile: true, AnsweredBy: AnyNode, Nodes: true}},

	{"AdminService/ListAdmins",
		Row{Role: keyring.Viewer, Editors: true, AnsweredBy: AnyNode, PullRequests: true}},
	{"AdminService/RevokeAdmin", Row{Mutates: true, Role: keyring.Owner}},
	// Issuing and renewing profiles requires a stored profile. Otherwise, an administrator with a one-hour
	// session could use it to obtain a profile that is valid for 90 days. A viewer can renew only their own
	// profile.
	{"AdminService/IssueAdmin", Row{Mutates: true, Role: keyring.Owner, StoredProfile: true}},
	{"AdminService/RenewAdmin", Row{Mutates: true, Role: keyring.Viewer, StoredProfile: true}},

	{"NodeService/ListNodes", Row{Role: keyring.Viewer, PullRequests: true}},
	{"NodeService/GetNode", Row{Role: keyring.Viewer, PullRequests: true}},
	{"NodeService/QuarantineNode", Row{Mutates: true, Role: keyring.Operator}},
	{"NodeService/ReleaseNode", Row{Mutates: true, Role: keyring.Operator}},
	{"NodeService/RemoveNode", Row{Mutates: true, Role: keyring.Owner}},
	{"NodeService/RebindNode", Row{Mutates: true, Role: keyring.Owner}},
	// This needs an owner, because an aggregator can read all audit logs.
	{"NodeRoleService/AddNodeRole", Row{Mutates: true, Role: keyring.Owner}},
	{"LineageService/GetLineage", Row{Role: keyring.Viewer, PullRequests: true}},
	{"LineageService/PreviewNodeRevocation", Row{Role: keyring.Viewer, PullRequests: true}},

	// This needs an owner, because enabling a feature prevents a rollback.
	{"ControlService/TransferLeadership", Row{Mutates: true, Role: keyring.Operator}},
	// Users cannot sign in during a migration, so an administrator whose session expired could neither finish
	// nor undo it.
	{"ControlService/EndWrites", Row{Mutates: true, Role: keyring.Owner, StoredProfile: true}},
	{"MigrationService/ExportSignIns", Row{Role: keyring.Owner}},
	{"HistoryService/GetLostCommits", Row{Role: keyring.Viewer}},
	{"HistoryService/SettleLostCommits", Row{Mutates: true, Role: keyring.Owner}},

	{"SnapshotService/GetRestoration", Row{Role: keyring.Viewer}},
	// Save needs an owner, because a snapshot holds every shared secret.
	{"SnapshotService/Save", Row{Role: keyring.Owner}},
	// These need a stored profile because proxies verify a restore's signature and do not know about sessions.
	// A restore also ends all sessions.
	{"SnapshotService/Restore", Row{Mutates: true, Role: keyring.Owner, StoredProfile: true}},
	{"SnapshotService/ConfirmRestoration", Row{Mutates: true, Role: keyring.Owner, StoredProfile: true}},

	{"SessionService/ListSessions", Row{Role: keyring.Viewer}},
	{"AccessService/ListAccess", Row{Role: keyring.Viewer, AnsweredBy: AnyNode}},
	{"UsageService/ListLastOpened", Row{Role: keyring.Viewer, AnsweredBy: AnyNode}},
	{"MembershipService/ListMemberships", Row{Role: keyring.Viewer}},
	{"MembershipService/DeleteMembership", Row{Mutates: true, Role: keyring.Operator}},
	{"ConnectionService/ListConnections", Row{Role: keyring.Viewer, AnsweredBy: AnyNode}},
	{"ConnectionService/EndConnection", Row{Mutates: true, Role: keyring.Operator, AnsweredBy: AnyNode}},

	{"AuditService/Query", Row{Role: keyring.Viewer, AnsweredBy: AnyNode}},
	{"AuditService/Fetch", Row{Role: keyring.Viewer, AnsweredBy: AnyNode}},
	{"AuditService/Summarize", Row{Role: keyring.Viewer, AnsweredBy: AnyNode}},
	{"RecordingService/ReadRecording", Row{Role: keyring.Owner, AnsweredBy: AnyNode}},
	{"AuditLossService/ListAcceptedLosses", Row{Role: keyring.Viewer}},
	{"AuditLossService/AcceptLoss", Row{Mutates: true, Role: keyring.Owner}},
	// CheckIndex is not marked as mutating, because it only repairs an index that is derived from the log.
	{"AuditIndexService/CheckIndex", Row{Role: keyring.Viewer, AnsweredBy: AnyNode}},

	// The remaining RPCs are not for administrators.
	{"EnrollService/Join", Row{Mutates: true, Entrance: Join}},
	{"EnrollService/Locate", Row{Entrance: Join}},
	{"EnrollService/MembershipStatus", Row{Entrance: Join}},
	{"JoinCheckService/CheckJoin", Row{Entrance: Join}},
	{"RestorationService/AnnounceRestore", Row{Entrance: Join}},
	{"RestorationService/ReportDenials", Row{Mutates: true, Entrance: Join}},
	{"AuditIngestService/Ship", Row{Mutates: true, Entrance: Audit}},
	{"AuditCopyService/ListRanges", Row{}},
	{"AuditCopyService/FetchRanges", Row{}},

	{"MeshService/Confirm", Row{Mutates: true, Nodes: true, Limit: ownRecord, Private: true, Entrance: Mesh}},
	{"MeshService/Renew", Row{Mutates: true, Nodes: true, Limit: ownRecord, Private: true, Entrance: Mesh}},
	{"MeshService/Leave", Row{Mutates: true, Nodes: true, Limit: ownRecord, Private: true, Entrance: Mesh}},
	// At most keyring.MaxSessionKeys keys are valid at a time, and keyring.ForgetSigningKeys limits how many
	// destroyed keys are kept.
	{"MeshService/AnnounceSigningKey",
		Row{Mutates: true, Nodes: true, Limit: ownRecord, Private: true, Entrance: Mesh}},
	{"MeshService/Follow", Row{Nodes: true, Private: true, Entrance: Mesh}},
	// Reports are kept only in the leader's memory. Only the addresses in them are stored.
	{"MeshService/Report", Row{Mutates: true, Nodes: true, Private: true, Entrance: Mesh}},
	// CommitDenial requires an administrator's signature, and writes each denial once.
	{"MeshService/CommitDenial", Row{Mutates: true, Nodes: true, Private: true, Entrance: Mesh}},
	// A node can call ProposeSuccessor and CompleteRotation only for keys that it rotates and that are due for
	// rotation. Each key has at most keyring.MaxProposals proposals.
	{"MeshService/ProposeSuccessor",
		Row{Mutates: true, Nodes: true, Limit: Limit{time.Second, 200}, Entrance: Mesh}},
	{"MeshService/CompleteRotation",
		Row{Mutates: true, Nodes: true, Limit: Limit{time.Second, 200}, Entrance: Mesh}},

	// node/signin/signins also limits the sign-ins of each node.
	{"MeshService/KeepSignIn",
		Row{Mutates: true, Nodes: true, Limit: Limit{keepSignInEvery, keepSignInBurst}}},
	// UseGrant writes one record of limited size per sign-in.
	{"GrantService/UseGrant", Row{Mutates: true, Nodes: true, Limit: Limit{keepSignInEvery, keepSignInBurst}}},
	// RenewSession writes no more than the identity provider returns. A private node can renew sessions only
	// for its own hosts, and needs the secret from a user's cookie to obtain a token.
	{"MeshService/RenewSession", Row{Mutates: true, Nodes: true, Private: true, Entrance: Mesh}},
	// ServeProvider handles requests that anyone can send to a proxy. The changes that those requests cause
	// have separate limits.
	{"MeshService/ServeProvider", Row{Mutates: true, Nodes: true, Limit: Limit{10 * time.Millisecond, 1000}}},
	// EndSession is limited in provision/signouts.go.
	{"MeshService/EndSession", Row{Mutates: true, Nodes: true}},
	{"ConsentService/EndConsent", Row{Mutates: true, Nodes: true}},
	{"ConsentService/ListConsents", Row{Nodes: true}},
	// Package node/control/grants limits how much is stored.
	{"AccessRequestService/AskForAccess", Row{Mutates: true, Nodes: true, Limit: Limit{time.Second, 300}}},
	{"AccessRequestService/AnswerAccessRequest",
		Row{Mutates: true, Nodes: true, Limit: Limit{time.Second, 300}}},

	// Only aggregators can call RecordReading. Searches have a separate limit in node/control.
	{"ReadingService/RecordReading", Row{Mutates: true, Nodes: true, Limit: Limit{time.Second, 600}}},

	// Only control nodes can call the remaining RPCs.
	{"MeshService/BeforeVote", Row{Nodes: true}},
	{"MeshService/HandIn", Row{Mutates: true, Nodes: true}},
	// RelayJoin requires a provisioning key, whose uses are counted.
	{"MeshService/RelayJoin", Row{Mutates: true, Nodes: true}},
	// The limit is low because each call adds an administrator.
	{"OwnerRecoveryService/RecoverOwner", Row{Mutates: true, Nodes: true, Limit: Limit{10 * time.Minute, 5}}},
	// node/control/provision limits the sessions of each subject.
	{"AdminSessionService/BeginAdminSession", Row{Mutates: true, Nodes: true}},
	{"NodeCheckService/CheckNode", Row{Nodes: true}},
	{"NodeCheckService/CheckNetwork", Row{Nodes: true}},
	{"ReachabilityService/ProbeControlNodes", Row{Nodes: true}},
	{"NodeConnectionService/ListNodeConnections", Row{Nodes: true}},
	{"NodeConnectionService/EndNodeConnection", Row{Mutates: true, Nodes: true}},
	{"NodeTrafficService/GetNodeTraffic", Row{Nodes: true}},
}
