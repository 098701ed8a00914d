package legacy

import (
	"fmt"
	"strconv"
	"strings"
	"unicode"

	"github.com/iapmesh/iapmesh/internal/diag/wording"
	"github.com/iapmesh/iapmesh/internal/text/lazy"
)

// Keys, nodes, administrators and configuration changes store a reason without a code, even in the current
// release, because older control nodes rewrite these records. Package wording has the text that the
// writers share with the functions below.

var (
	rotatedOut  = lazy.MustCompile("^" + wording.RotatedTo + "[a-z2-7]{16}$")
	restoreHold = lazy.MustCompile("^" + wording.RestoredUnder + `\d+` + wording.MustConfirm)
)

// IsRotation reports whether a suspended key's reason says that the key was rotated.
func IsRotation(reason string) bool { return strings.HasPrefix(reason, wording.RotatedTo) }

// IsRotatedOut is like [IsRotation], but requires the exact form that a restore writes, which includes the
// successor's ID.
func IsRotatedOut(reason string) bool { return rotatedOut.MatchString(reason) }

// IsRestoreHold reports whether a reason indicates that a restore was awaiting confirmation.
func IsRestoreHold(reason string) bool { return restoreHold.MatchString(reason) }

// IsSuspendedAgain reports whether a restore suspended a key that was resumed after the snapshot.
func IsSuspendedAgain(reason string) bool {
	return strings.HasPrefix(reason, wording.SuspendedAgain)
}

// RestoreEpoch returns the epoch in a reason that a restore wrote, or 0.
func RestoreEpoch(reason string) uint64 {
	digits := strings.TrimFunc(reason, func(r rune) bool { return !unicode.IsDigit(r) })
	epoch, _ := strconv.ParseUint(digits, 10, 64)
	return epoch
}

// RecoveredOn returns the control node on which an administrator with this reason was recovered.
func RecoveredOn(reason string) (node string, recovered bool) {
	rest, recovered := strings.CutPrefix(reason, wording.RecoveredOn)
	node, _, _ = strings.Cut(rest, ";")
	return node, recovered
}

// IsUndoOf reports whether a configuration change with this reason undid the revision.
func IsUndoOf(reason, revision string) bool {
	return strings.HasPrefix(reason, wording.Undo+revision+": ")
}

// IsUndo reports whether a configuration change with this reason undid any revision. It is for requests and
// records without ApplyRequest.via.
func IsUndo(reason string) bool {
	var epoch, index uint64
	_, err := fmt.Sscanf(reason, wording.Undo+"%d.%d:", &epoch, &index)
	return err == nil
}

// IsSetup reports whether "iapmesh setup" made a configuration change that has no ApplyRequest.via.
func IsSetup(reason string) bool { return reason == wording.Setup }
