package previous_test

import (
	"testing"

	"github.com/iapmesh/iapmesh/cluster/health"
	"github.com/iapmesh/iapmesh/internal/diag/wording"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/keyring/keyname"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// The sentences are copied from release 0.8, whose records and nodes today's code must still understand.
func TestSentencesOfEarlierReleasesAreRecognized(t *testing.T) {
	t.Parallel()
	restore := &keyring.Restoration{Statement: keyring.RestorationStatement{NewEpoch: 2}}
	equals := func(today string) func(string) bool {
		return func(sentence string) bool { return sentence == today }
	}

	for _, c := range []struct {
		sentence   string
		recognizes func(string) bool
	}{
		{"rotated to abcdefghijklmnop", wording.IsRotation},
		{"rotated to abcdefghijklmnop", wording.IsRotatedOut},
		{"suspended again by a restore: audit", wording.IsSuspendedAgain},
		{"restored under epoch 2: an administrator must confirm it", wording.IsRestoreHold},
		{"restored under epoch 2: an administrator must confirm it", equals(restore.Reason())},
		{"not in the snapshot that was restored under epoch 2", equals(restore.Unlisted())},
		{"held back when the restoration under epoch 2 was confirmed", equals(restore.HeldByRestore())},
		{"held back when a restoration was confirmed", equals(keyname.Excluded)},
		{"recovered on control node c1", func(s string) bool {
			return (&keyring.Admin{Reason: s}).RecoveredOn() == "c1"
		}},
		{"lifted: older sessions and tokens stay ended", func(s string) bool {
			return (&keyring.Revocation{Reason: s}).Lifted()
		}},
		{"undo 1.20: a typo", wording.IsUndo},
		{"undo 1.20: a typo", func(s string) bool { return wording.IsUndoOf(s, "1.20") }},
		{"iapmesh setup", wording.IsSetup},
		{"sign in once with a browser", func(s string) bool {
			return health.NeedsSignIn(
				&iapmeshv1.Check{Result: iapmeshv1.CheckResult_CHECK_RESULT_NOT_CHECKED, Remedy: s})
		}},
		{"many nodes", equals(health.SubjectManyNodes)},
		{"many regions", equals(health.SubjectManyRegions)},
		{"the mesh cannot log in: ", equals(wording.LoginFailure)},
		{"it is misconfigured: ", equals(wording.Misconfigured)},
		{"it is misconfigured: a loop", func(s string) bool { return wording.UpstreamCause(s) == "a loop" }},
		{"join: join: no such key", func(s string) bool { return wording.WithoutJoinPrefix(s) == "no such key" }},
		{"default deny; nearest: wiki#0", func(s string) bool {
			return wording.ExplainDefaultDeny(s) == "no policy allows it; nearest: wiki#0"
		}},
		{"restored under epoch 2: an administrator must confirm it", func(s string) bool {
			return wording.RestoreEpoch(s) == 2
		}},
	} {
		if !c.recognizes(c.sentence) {
			t.Errorf("%q is no longer recognized: restore its wording", c.sentence)
		}
	}
}
