package main

import (
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/internal/diag/warn"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// noOutage explains why a kind of warning has no row in the table of outages, and names the test that
// covers it instead.
type noOutage struct{ why, test string }

const (
	warnsInAdvance        = "it comes before any user fails"
	delaysOnlyChanges     = "users are served; only changes wait"
	risksOnlyAuditRecords = "users are served; only the safety of audit records suffers"
	reportsOnlyAnAction   = "users are served; it tells of what somebody did"
	admitsTooManyUsers    = "too many users get in, not too few"
)

var kindsWithoutOutage = map[string]noOutage{
	"link": {"only the users of one region fail, and the table's meshes cut no single link",
		"TestPartitionBetweenRegionsIsReportedAsLinkNotUpstreamFailure"},
	"clock_step": {"it also comes after a sleep, when all are served: a node cannot tell that from a wrong clock",
		"TestSingleNodeRecoversFromWrongClock"},
	"outbox": {"it follows a long outage of the leader, during which no status can show it",
		"TestFullOutboxRefusesSignInsAndWarns"},
	"unrecognized":        {"only a newer node reports one", "TestUnrecognizedWarningsAreAttributedToReportingNode"},
	"key_rotation":        {warnsInAdvance, "TestStatusWarnsAboutKeyRotationsAndRestores"},
	"certificate":         {warnsInAdvance + ", and then certificate_missing follows", "TestAllNodesServeCertificatesObtainedByLeader"},
	"certificate_expires": {warnsInAdvance, "TestMissingOrExpiringHostCertificateCausesWarning"},
	"ssh_ca":              {warnsInAdvance + ", and then upstream_login follows", "TestSSHCARotationSwitchesSignerAfterOverlapPeriod"},
	"disk":                {warnsInAdvance + ", and then audit follows", "TestNearlyFullDiskWarnsUntilSpaceIsFreed"},
	"restart":             {warnsInAdvance + ", and then node_down follows", "TestMismatchedTLSCertificateAndKeyFilesCauseWarning"},
	"join_key":            {"users are served; only new machines cannot join", "TestStatusWarnsBeforeKeyOrOwnerProfileExpires"},
	"owner_profile":       {delaysOnlyChanges, "TestStatusWarnsBeforeKeyOrOwnerProfileExpires"},
	"node_silent":         {"node_down names the outage; this comes before the node is gone", "TestSilentNodeWarningCountsDownToRemoval"},
	"gossip":              {admitsTooManyUsers, "TestNodeWithoutGossipWarnsUntilGossipIsEnabled"},
	"node_role":           {risksOnlyAuditRecords, "TestAddNodeRoleAllowsOnlyAggregator"},
	"engine":              {delaysOnlyChanges, "TestMeshMovesToEtcdAndBack"},
	"etcd":                {delaysOnlyChanges, "TestAddOutagesWarnsAboutDownNodesAndRegions"},
	"no_leader":           {delaysOnlyChanges, "TestStatusRPCReportsLeaderAndLiveNodesDuringFailover"},
	"node_unreached":      {delaysOnlyChanges, "TestAddOutagesWarnsAboutDownNodesAndRegions"},
	"audit_copies":        {risksOnlyAuditRecords, "TestAuditRecordsSurviveLossOfAggregatorDisk"},
	"audit_export":        {risksOnlyAuditRecords, "TestNewAggregatorWarnsUntilItExportsItsRecords"},
	"audit_bucket":        {risksOnlyAuditRecords, "TestBucketStoresAuditLogAndOutageDoesNotAffectUsers"},
	"audit_damage":        {risksOnlyAuditRecords, "TestLostAuditLogWarnsUntilOwnerAcceptsLoss"},
	"returned_nodes":      {reportsOnlyAnAction, "TestManyReturningExpiredNodesRaiseWarning"},
	"owner_recovered":     {reportsOnlyAnAction, "TestOnlyControlNodeCanRecoverOwner"},
	"self_approval":       {reportsOnlyAnAction, "TestAccessRequestsAreLimitedAndSelfApprovalWarns"},
	"webhook":             {"users are served; approvers find requests in the portal", "TestFailingWebhookRaisesWarningUntilItRecovers"},
	"lost_commits":        {admitsTooManyUsers, "TestBlockFromLostCommitsIsRestoredFromSurvivingNode"},
	"node_behind":         {admitsTooManyUsers, "TestStuckNodeDelaysCARotationForTwoMinutes"},
	"restoration_refused": {admitsTooManyUsers, "TestRestoreIntoUsedEpochSuggestsNextEpoch"},
	"unfinished":          {admitsTooManyUsers, "TestCascadeDoesNotRevokeCurrentLeader"},
	"unsafe_rule":         {admitsTooManyUsers, "TestStoredHazardsRaiseUrgentWarnings"},
	"user_ids":            {admitsTooManyUsers, "TestUserIDWarningLastsUntilResolved"},
}

func TestEveryWarningKindHasOutageTestOrExemption(t *testing.T) {
	t.Parallel()
	inTable := map[string]bool{}
	for _, row := range outages() {
		for _, cause := range row.causes {
			kind, _, _ := strings.Cut(cause, " ")
			inTable[kind] = true
		}
	}

	tests := namesOfTests(t)
	for number := range iapmeshv1.WarningKind_name {
		kind := warn.DefaultCode(iapmeshv1.WarningKind(number))
		reason, excused := kindsWithoutOutage[kind]
		switch {
		case number == 0:
		case inTable[kind] == excused:
			t.Errorf("the warning kind %s needs exactly one of a row in outages and a reason in kindsWithoutOutage", kind)
		case excused && !tests[reason.test]:
			t.Errorf("kindsWithoutOutage[%s] names the test %q, which does not exist", kind, reason.test)
		}
	}
}

// namesOfTests returns the names of all tests in the module.
func namesOfTests(t *testing.T) map[string]bool {
	t.Helper()
	names, declaration := map[string]bool{}, regexp.MustCompile(`\nfunc (Test\w+)\(`)
	const root = "../.."

	err := filepath.WalkDir(root, func(path string, d fs.DirEntry, err error) error {
		switch {
		case err != nil:
			return err
		case d.IsDir() && path != root && strings.HasPrefix(d.Name(), "."):
			return filepath.SkipDir
		case !strings.HasSuffix(path, "_test.go"):
			return nil
		}

		source, err := os.ReadFile(path)
		for _, found := range declaration.FindAllSubmatch(source, -1) {
			names[string(found[1])] = true
		}
		return err
	})
	if err != nil {
		t.Fatal(err)
	}

	return names
}
