package robustness_test

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/cluster/rpctable"
	"github.com/iapmesh/iapmesh/testkit/tier"
)

// change is a mutating operation that an interrupt step can perform and interrupt.
type change struct {
	name   string
	method string
	// long means that the change takes several commits, because it has more objects than fit into one batch.
	long bool
	// prepare creates the objects of the change. It returns nil if the change does not apply.
	prepare func(*fixture) *trial
}

const apiPrefix = "/iapmesh.v1."

func changes() []change {
	atomic := func(name, method string, prepare func(*fixture) *trial) change {
		return change{name, apiPrefix + method, false, prepare}
	}
	long := func(name, method string, prepare func(*fixture) *trial) change {
		return change{name, apiPrefix + method, true, prepare}
	}

	return []change{
		// This comes first, because the leader rotates the gossip key by itself after each revocation of a node.
		atomic("rotate-gossip-key", "InternalKeyService/RotateGossipKey", (*fixture).rotateGossipKeyTrial),

		atomic("issue-key", "KeyService/IssueKey", (*fixture).issueKeyTrial),
		atomic("rotate-key", "KeyService/RotateKey", (*fixture).rotateKeyTrial),
		atomic("approve-key", "KeyService/ApproveKey", (*fixture).approveKeyTrial),
		atomic("schedule-key", "RotationService/ScheduleKey", (*fixture).scheduleKeyTrial),
		atomic("request-rotation", "RotationService/RequestKeyRotation", (*fixture).requestRotationTrial),
		long("suspend-keys", "KeyService/SuspendKey", (*fixture).suspendKeysTrial),
		long("resume-keys", "KeyService/ResumeKey", (*fixture).resumeKeysTrial),
		long("revoke-keys", "KeyService/RevokeKey", (*fixture).revokeKeysTrial),
		long("cascade-kill", "KeyService/RevokeKey", (*fixture).cascadeKillTrial),
		long("cascade-quarantine", "KeyService/RevokeKey", (*fixture).cascadeQuarantineTrial),

		atomic("rotate-ca", "InternalKeyService/RotateAuthority", (*fixture).rotateCATrial),
		atomic("rotate-group", "InternalKeyService/RotateRecipientGroup", (*fixture).rotateGroupTrial),
		long("rotate-session-keys", "KeyService/RotateSigningKeys", (*fixture).rotateSessionKeysTrial),
		long("replace-ssh-cas", "SSHService/RotateSSHCA", (*fixture).replaceSSHCAsTrial),

		atomic("quarantine-node", "NodeService/QuarantineNode", (*fixture).quarantineNodeTrial),
		atomic("release-node", "NodeService/ReleaseNode", (*fixture).releaseNodeTrial),
		atomic("remove-node", "NodeService/RemoveNode", (*fixture).removeNodeTrial),
		atomic("rebind-node", "NodeService/RebindNode", (*fixture).rebindNodeTrial),
		atomic("grant-role", "NodeRoleService/AddNodeRole", (*fixture).grantRoleTrial),
		atomic("revoke-node", "RevocationService/Revoke", (*fixture).revokeNodeTrial),
		atomic("accept-loss", "AuditLossService/AcceptLoss", (*fixture).acceptLossTrial),

		atomic("issue-admin", "AdminService/IssueAdmin", (*fixture).issueAdminTrial),
		atomic("renew-admin", "AdminService/RenewAdmin", (*fixture).renewAdminTrial),
		atomic("revoke-admin", "AdminService/RevokeAdmin", (*fixture).revokeAdminTrial),
		atomic("block", "RevocationService/Revoke", (*fixture).blockTrial),
		atomic("unblock", "RevocationService/LiftRevocation", (*fixture).unblockTrial),
		atomic("deny", "RevocationService/Deny", (*fixture).denyTrial),

		long("apply", "ConfigService/Apply", (*fixture).applyTrial),
		atomic("delete-resource", "ConfigService/DeleteResource", (*fixture).deleteResourceTrial),
		atomic("set-secret", "ConfigService/SetSecret", (*fixture).setSecretTrial),
		atomic("delete-secret", "ConfigService/DeleteSecret", (*fixture).deleteSecretTrial),
		atomic("set-region-secret", "RegionSecretService/SetRegionSecret", (*fixture).setRegionSecretTrial),
		atomic("delete-region-secret", "RegionSecretService/DeleteRegionSecret", (*fixture).deleteRegionSecretTrial),

		atomic("join", "EnrollService/Join", (*fixture).joinTrial),
		atomic("confirm-join", "MeshService/Confirm", (*fixture).confirmJoinTrial),
		atomic("leave", "MeshService/Leave", (*fixture).leaveTrial),
		atomic("announce-session-key", "MeshService/AnnounceSigningKey", (*fixture).announceSessionKeyTrial),
		atomic("propose-successor", "MeshService/ProposeSuccessor", (*fixture).proposeSuccessorTrial),
		atomic("complete-rotation", "MeshService/CompleteRotation", (*fixture).completeRotationTrial),
		atomic("commit-denial", "MeshService/CommitDenial", (*fixture).commitDenialTrial),
		atomic("end-session", "MeshService/EndSession", (*fixture).endSessionTrial),
		atomic("delete-membership", "MembershipService/DeleteMembership", (*fixture).deleteMembershipTrial),

		atomic("settle-lost-commits", "HistoryService/SettleLostCommits", (*fixture).settleLostCommitsTrial),
		atomic("end-writes", "ControlService/EndWrites", (*fixture).endWritesTrial),
		long("restore", "SnapshotService/Restore", (*fixture).restoreTrial),
		long("confirm", "SnapshotService/ConfirmRestoration", (*fixture).confirmTrial),
	}
}

func changeNames() (names []string) {
	for _, ch := range changes() {
		names = append(names, ch.name)
	}
	return names
}

// notInterrupted maps each mutating RPC that no change covers to the reason why.
func notInterrupted() map[string]string {
	const (
		noCommit   = "it makes no commit after which the step could strike"
		byControl  = "only a control node can call it, and the step has only the identities of proxies"
		ofSignIns  = "it works on stored sign-ins, which are outside the replicated state that the step observes"
		ofRequests = "a user's form causes one commit, and the page then shows the stored request; " +
			"the model has no approvers and no such pages"
	)

	return map[string]string{
		"ControlService/TransferLeadership":       noCommit,
		"ConnectionService/EndConnection":         noCommit,
		"NodeConnectionService/EndNodeConnection": noCommit,
		"AuditIngestService/Ship":                 noCommit + "; invariant 3 checks shipping across crashes",

		"MeshService/RelayJoin":                 byControl + "; it makes the same commit as Join",
		"OwnerRecoveryService/RecoverOwner":     byControl + "; it makes the same commit as IssueAdmin",
		"MeshService/HandIn":                    byControl,
		"AdminSessionService/BeginAdminSession": byControl,

		"MeshService/KeepSignIn":    ofSignIns,
		"MeshService/RenewSession":  ofSignIns,
		"MeshService/ServeProvider": ofSignIns,
		"GrantService/UseGrant":     ofSignIns,
		"ConsentService/EndConsent": ofSignIns,

		"AccessRequestService/AskForAccess":        ofRequests,
		"AccessRequestService/AnswerAccessRequest": ofRequests,

		"MeshService/Renew":            "a retry is meant to repeat it: the node needs a certificate from a response",
		"MeshService/Report":           "it is a stream without an end, and each report replaces the previous one",
		"ReadingService/RecordReading": "it only adds an audit record, and a duplicate is safer than a missing one",
		"RestorationService/ReportDenials": "only a node that a restore has locked out can call it; " +
			"the restore steps check that no reported revocation is lost",
	}
}

func TestInterruptionTestsCoverEveryMutatingRPC(t *testing.T) {
	t.Parallel()
	excused := notInterrupted()

	for method, row := range rpctable.All() {
		name := strings.TrimPrefix(method, apiPrefix)
		covered := slices.ContainsFunc(changes(), func(ch change) bool { return ch.method == method })
		switch why := excused[name]; {
		case row.Mutates && !covered && why == "":
			t.Errorf("%s changes state: add it to changes, or give the reason in notInterrupted", name)
		case why != "" && (covered || !row.Mutates):
			t.Errorf("%s is covered or does not mutate state: remove it from notInterrupted", name)
		}
		delete(excused, name)
	}

	for name := range excused {
		t.Errorf("notInterrupted lists %s, which is not an RPC", name)
	}
	for _, ch := range changes() {
		if row, _ := rpctable.Of(ch.method); !row.Mutates {
			t.Errorf("change %s: %s is not a mutating RPC", ch.name, ch.method)
		}
	}
}

// Random sequences may miss a change for a long time, so this test plays each of them.
func TestInterruptedChangesAreAtomic(t *testing.T) {
	t.Parallel()
	tier.LongWithoutRace(t)

	steps := func(fault string, keep func(change) bool) (text string) {
		for _, ch := range changes() {
			if keep(ch) {
				text += fmt.Sprintf("; interrupt %s %s 1", ch.name, fault)
			}
		}
		return text
	}

	for name, text := range map[string]string{
		"retried":      "raft 1" + steps(dropResponse, func(ch change) bool { return ch.name != "settle-lost-commits" }),
		"lost commits": "raft 1; block ana; lose-commits; settle; interrupt settle-lost-commits drop 1",
		"cancelled":    "etcd 1" + steps(cancelCaller, func(ch change) bool { return ch.long }),
		"Raft failover": "raft 3; interrupt rotate-key crash 1; interrupt cascade-kill crash 1; " +
			"interrupt confirm crash 2",
		"etcd failover": "etcd 3; interrupt rotate-ca crash end; interrupt cascade-quarantine crash 1",
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			playEveryStep(t, text)
		})
	}
}
