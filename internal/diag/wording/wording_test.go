package wording_test

import (
	"testing"

	"github.com/iapmesh/iapmesh/internal/diag/legacy"
	"github.com/iapmesh/iapmesh/internal/diag/wording"
	"github.com/iapmesh/iapmesh/internal/health"
	"github.com/iapmesh/iapmesh/internal/keyname"
	"github.com/iapmesh/iapmesh/keyring"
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
		{"rotated to abcdefghijklmnop", legacy.IsRotation},
		{"rotated to abcdefghijklmnop", legacy.IsRotatedOut},
		{"suspended again by a restore: audit", legacy.IsSuspendedAgain},
		{"restored under epoch 2: an administrator must confirm it", legacy.IsRestoreHold},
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
		{"undo 1.20: a typo", legacy.IsUndo},
		{"undo 1.20: a typo", func(s string) bool { return legacy.IsUndoOf(s, "1.20") }},
		{"iapmesh setup", legacy.IsSetup},
		{"sign in once with a browser", func(s string) bool {
			return health.NeedsSignIn(
				&iapmeshv1.Check{Result: iapmeshv1.CheckResult_CHECK_RESULT_NOT_CHECKED, Remedy: s})
		}},
		{"many nodes", equals(health.SubjectManyNodes)},
		{"many regions", equals(health.SubjectManyRegions)},
		{"the mesh cannot log in: ", equals(wording.LoginFailure)},
		{"it is misconfigured: ", equals(wording.Misconfigured)},
	} {
		if !c.recognizes(c.sentence) {
			t.Errorf("%q is no longer recognized: restore its wording", c.sentence)
		}
	}
}
