package main

import (
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/internal/health"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// noOutage explains why a kind of warning has no row in the table of outages, and names the test that
// covers it instead.
type noOutage struct{ why, test string }

const (
	onlyAhead   = "it comes before any user fails"
	onlyChanges = "users are served; only changes wait"
	onlyCopies  = "users are served; only the safety of audit records suffers"
	onlyAlarm   = "users are served; it tells of what somebody did"
	tooMany     = "too many users get in, not too few"
)

var kindsWithoutOutage = map[string]noOutage{
	"link": {"only the users of one region fail, and the table's meshes cut no single link",
		"TestCutLinkIsNotBlamedOnTheApplication"},
	"clock_step": {"it also comes after a sleep, when all are served: a node cannot tell that from a wrong clock",
		"TestALoneNodeRecoversFromAWrongClock"},
	"outbox": {"it follows a long outage of the leader, during which no status can show it",
		"TestFullOutboxRefusesSignInsAndWarns"},
	"unrecognized":        {"only a newer node reports one", "TestUnrecognizedWarningsAreShownAboutTheirNode"},
	"key_rotation":        {onlyAhead, "TestTheStatusSaysWhatWantsAnOperatorsEye"},
	"certificate":         {onlyAhead + ", and then certificate_missing follows", "TestEveryNodeServesWhatTheLeaderObtains"},
	"certificate_expires": {onlyAhead, "TestWarningsAboutTheCertificatesOfHosts"},
	"ssh_ca":              {onlyAhead + ", and then upstream_login follows", "TestSSHCARotation"},
	"disk":                {onlyAhead + ", and then audit follows", "TestAFullDiskIsAWarningUntilThereIsRoom"},
	"restart":             {onlyAhead + ", and then node_down follows", "TestHalfRenewedCertificateIsAWarning"},
	"join_key":            {"users are served; only new machines cannot join", "TestWarningsBeforeAKeyOrAProfileEnds"},
	"owner_profile":       {onlyChanges, "TestWarningsBeforeAKeyOrAProfileEnds"},
	"node_silent":         {"node_down names the outage; this comes before the node is gone", "TestASilentNodeIsCountedDown"},
	"gossip":              {tooMany, "TestANodeWithoutGossipIsAWarningUntilItHasIt"},
	"node_role":           {onlyCopies, "TestOnlyTheRoleAggregatorIsAdded"},
	"engine":              {onlyChanges, "TestMeshMovesToEtcdAndBack"},
	"etcd":                {onlyChanges, "TestOutages"},
	"no_leader":           {onlyChanges, "TestStatusOverGRPCFollowsFailover"},
	"node_unreached":      {onlyChanges, "TestOutages"},
	"audit_copies":        {onlyCopies, "TestNoRecordIsLostWithTheDiskOfAnAggregator"},
	"audit_export":        {onlyCopies, "TestNewAggregatorWarnsUntilItExportsItsRecords"},
	"audit_bucket":        {onlyCopies, "TestBucketHasTheLogAndItsOutageRefusesNoUser"},
	"audit_damage":        {onlyCopies, "TestALostAuditLogWarnsUntilAnOwnerAcceptsIt"},
	"returned_nodes":      {onlyAlarm, "TestNodesReturnAtOnceAndManyRaiseAWarning"},
	"owner_recovered":     {onlyAlarm, "TestOnlyAControlNodeRecoversAnOwner"},
	"self_approval":       {onlyAlarm, "TestRequestsAreLimitedAndEmergenciesAreLoud"},
	"webhook":             {"users are served; approvers find requests in the portal", "TestAWebhookWarnsUntilItWorks"},
	"lost_commits":        {tooMany, "TestWhoWasBlockedByForgottenCommitsIsBlockedAgain"},
	"node_behind":         {tooMany, "TestANodeThatDoesNotFollowDelaysARotationForTwoMinutes"},
	"restoration_refused": {tooMany, "TestARestoreIntoAUsedEpochSaysWhichEpochToUse"},
	"unfinished":          {tooMany, "TestCascadeIsStuckOnTheLeaderUntilItMoves"},
	"user_ids":            {tooMany, "TestAWarningOfIDsLastsUntilSomebodyHasSeenToIt"},
}

func TestEachKindOfWarningHasAnOutageOrAReason(t *testing.T) {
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
		kind := health.KindName(iapmeshv1.WarningKind(number))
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
