package control

import (
	"cmp"
	"path"
	"strings"
	"unicode"

	"github.com/iapmesh/iapmesh/keyring"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// roleOf lists every call of administrators with the role that it needs. A call without a row needs an owner.
// An operator must never get a key: whoever chooses the successor of a provisioning key can join nodes by it.
var roleOf = map[string]keyring.AdminRole{ // never written
	iapmeshv1.ClusterService_GetStatus_FullMethodName:    keyring.Viewer,
	iapmeshv1.ClusterService_WatchStatus_FullMethodName:  keyring.Viewer,
	iapmeshv1.ClusterService_ListMembers_FullMethodName:  keyring.Viewer,
	iapmeshv1.ClusterService_WatchRollout_FullMethodName: keyring.Viewer,

	// It has nodes send requests, also with client secrets.
	iapmeshv1.DoctorService_Diagnose_FullMethodName: keyring.Operator,

	iapmeshv1.KeyService_ListKeys_FullMethodName:          keyring.Viewer,
	iapmeshv1.KeyService_GetKey_FullMethodName:            keyring.Viewer,
	iapmeshv1.KeyService_ListSigningKeys_FullMethodName:   keyring.Viewer,
	iapmeshv1.KeyService_SuspendKey_FullMethodName:        keyring.Operator,
	iapmeshv1.KeyService_ResumeKey_FullMethodName:         keyring.Operator,
	iapmeshv1.KeyService_RotateSigningKeys_FullMethodName: keyring.Operator,
	iapmeshv1.KeyService_IssueKey_FullMethodName:          keyring.Owner,
	iapmeshv1.KeyService_RotateKey_FullMethodName:         keyring.Owner,
	iapmeshv1.KeyService_RevokeKey_FullMethodName:         keyring.Owner,
	iapmeshv1.KeyService_ApproveKey_FullMethodName:        keyring.Owner,

	// The node that rotates the key makes the successor, and stores it where an owner has said.
	iapmeshv1.RotationService_RequestKeyRotation_FullMethodName: keyring.Operator,
	iapmeshv1.RotationService_ScheduleKey_FullMethodName:        keyring.Owner,

	iapmeshv1.ConfigService_GetResources_FullMethodName:   keyring.Viewer,
	iapmeshv1.ConfigService_Apply_FullMethodName:          keyring.Owner,
	iapmeshv1.ConfigService_DeleteResource_FullMethodName: keyring.Owner,
	iapmeshv1.ConfigService_SetSecret_FullMethodName:      keyring.Owner,
	iapmeshv1.ConfigService_DeleteSecret_FullMethodName:   keyring.Owner,

	iapmeshv1.ConfigHistoryService_ListConfigChanges_FullMethodName: keyring.Viewer,
	iapmeshv1.ConfigHistoryService_GetConfigChange_FullMethodName:   keyring.Viewer,

	iapmeshv1.RegionSecretService_SetRegionSecret_FullMethodName:    keyring.Owner,
	iapmeshv1.RegionSecretService_DeleteRegionSecret_FullMethodName: keyring.Owner,

	iapmeshv1.RevocationService_ListRevocations_FullMethodName: keyring.Viewer,
	iapmeshv1.RevocationService_Revoke_FullMethodName:          keyring.Operator, // more: see neededRole
	iapmeshv1.RevocationService_LiftRevocation_FullMethodName:  keyring.Operator,
	// The role of whoever signed the denial counts (keyring.Snapshot.CheckDenial).
	iapmeshv1.RevocationService_Deny_FullMethodName: keyring.Viewer,

	iapmeshv1.AdminService_ListAdmins_FullMethodName:  keyring.Viewer,
	iapmeshv1.AdminService_RenewAdmin_FullMethodName:  keyring.Viewer, // their own certificate
	iapmeshv1.AdminService_IssueAdmin_FullMethodName:  keyring.Owner,
	iapmeshv1.AdminService_RevokeAdmin_FullMethodName: keyring.Owner,

	iapmeshv1.NodeService_ListNodes_FullMethodName:      keyring.Viewer,
	iapmeshv1.NodeService_GetNode_FullMethodName:        keyring.Viewer,
	iapmeshv1.NodeService_QuarantineNode_FullMethodName: keyring.Operator,
	iapmeshv1.NodeService_ReleaseNode_FullMethodName:    keyring.Operator,
	iapmeshv1.NodeService_RemoveNode_FullMethodName:     keyring.Owner,
	iapmeshv1.NodeService_RebindNode_FullMethodName:     keyring.Owner,

	iapmeshv1.NodeRoleService_AddNodeRole_FullMethodName: keyring.Owner, // an aggregator reads all audit logs

	iapmeshv1.FeatureService_EnableFeature_FullMethodName: keyring.Owner, // it ends the way back

	iapmeshv1.LineageService_GetLineage_FullMethodName:            keyring.Viewer,
	iapmeshv1.LineageService_PreviewNodeRevocation_FullMethodName: keyring.Viewer,

	iapmeshv1.ControlService_TransferLeadership_FullMethodName: keyring.Operator,
	iapmeshv1.ControlService_EndWrites_FullMethodName:          keyring.Owner,

	iapmeshv1.MigrationService_ExportSignIns_FullMethodName: keyring.Owner,

	iapmeshv1.HistoryService_GetLostCommits_FullMethodName:    keyring.Viewer,
	iapmeshv1.HistoryService_SettleLostCommits_FullMethodName: keyring.Owner,

	iapmeshv1.AuditLossService_ListAcceptedLosses_FullMethodName: keyring.Viewer,
	iapmeshv1.AuditLossService_AcceptLoss_FullMethodName:         keyring.Owner,

	iapmeshv1.InternalKeyService_ListAuthorities_FullMethodName:      keyring.Viewer,
	iapmeshv1.InternalKeyService_ListRecipientGroups_FullMethodName:  keyring.Viewer,
	iapmeshv1.InternalKeyService_GetGossipRing_FullMethodName:        keyring.Viewer,
	iapmeshv1.InternalKeyService_RotateAuthority_FullMethodName:      keyring.Owner,
	iapmeshv1.InternalKeyService_RotateRecipientGroup_FullMethodName: keyring.Owner,
	iapmeshv1.InternalKeyService_RotateGossipKey_FullMethodName:      keyring.Owner,

	iapmeshv1.SSHService_GetSSHCA_FullMethodName:    keyring.Viewer,
	iapmeshv1.SSHService_RotateSSHCA_FullMethodName: keyring.Owner,

	iapmeshv1.SnapshotService_GetRestoration_FullMethodName:     keyring.Viewer,
	iapmeshv1.SnapshotService_Save_FullMethodName:               keyring.Owner, // it holds every shared secret
	iapmeshv1.SnapshotService_Restore_FullMethodName:            keyring.Owner,
	iapmeshv1.SnapshotService_ConfirmRestoration_FullMethodName: keyring.Owner,

	iapmeshv1.SessionService_ListSessions_FullMethodName: keyring.Viewer,
	iapmeshv1.AccessService_ListAccess_FullMethodName:    keyring.Viewer,

	iapmeshv1.MembershipService_ListMemberships_FullMethodName:  keyring.Viewer,
	iapmeshv1.MembershipService_DeleteMembership_FullMethodName: keyring.Operator,

	iapmeshv1.ConnectionService_ListConnections_FullMethodName: keyring.Viewer,
	iapmeshv1.ConnectionService_EndConnection_FullMethodName:   keyring.Operator,

	iapmeshv1.WebhookService_TestWebhook_FullMethodName: keyring.Operator,

	iapmeshv1.UsageService_ListLastOpened_FullMethodName: keyring.Viewer,

	iapmeshv1.AuditService_Query_FullMethodName:     keyring.Viewer,
	iapmeshv1.AuditService_Fetch_FullMethodName:     keyring.Viewer,
	iapmeshv1.AuditService_Summarize_FullMethodName: keyring.Viewer,

	iapmeshv1.RecordingService_ReadRecording_FullMethodName: keyring.Owner,

	iapmeshv1.AuditIndexService_CheckIndex_FullMethodName: keyring.Viewer, // it replaces only what is wrong
}

// needsStoredProfile lists the calls that no session may make, whatever its role.
func needsStoredProfile(method string) bool {
	switch method {
	// These would turn an hour of access into 90 days.
	case iapmeshv1.AdminService_IssueAdmin_FullMethodName, iapmeshv1.AdminService_RenewAdmin_FullMethodName:
		return true
	// One person can have several accounts, and must not count as the second administrator.
	case iapmeshv1.KeyService_ApproveKey_FullMethodName:
		return true
	// Proxies verify the signatures of denials and restores, and know no sessions. A restore also ends them.
	case iapmeshv1.RevocationService_Deny_FullMethodName, iapmeshv1.SnapshotService_Restore_FullMethodName,
		iapmeshv1.SnapshotService_ConfirmRestoration_FullMethodName:
		return true
	// Nobody can sign in while the store is being migrated, so an expired session could not finish or undo it.
	case iapmeshv1.ControlService_EndWrites_FullMethodName:
		return true
	}
	return false
}

// neededRole returns the role that a call needs. req is nil for a stream.
func neededRole(method string, req any) keyring.AdminRole {
	switch r := req.(type) {
	case *iapmeshv1.RevokeRequest:
		if r.Target == iapmeshv1.RevokeTarget_REVOKE_TARGET_NODE ||
			r.Target == iapmeshv1.RevokeTarget_REVOKE_TARGET_SIGNING_KEY {
			return keyring.Owner
		}
	case interface{ GetDryRun() bool }:
		if r.GetDryRun() {
			return keyring.Viewer
		}
	}
	if !strings.HasPrefix(method, "/iapmesh.") { // health and reflection
		return keyring.Viewer
	}
	return cmp.Or(roleOf[method], keyring.Owner)
}

// actionOf names a call in words: "revoke key".
func actionOf(method string) string {
	var out strings.Builder
	for i, r := range path.Base(method) {
		if unicode.IsUpper(r) && i > 0 {
			out.WriteByte(' ')
		}
		out.WriteRune(unicode.ToLower(r))
	}
	return out.String()
}
