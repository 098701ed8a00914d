package legacy

import (
	"fmt"
	"strconv"
	"strings"
	"unicode"

	"github.com/iapmesh/iapmesh/internal/text/lazy"
)

// Keys, nodes, administrators and configuration changes store a reason without a code, even in the current
// release, because older control nodes rewrite these records. The code that writes these reasons must keep
// the wording that is matched below.

var (
	rotatedOut  = lazy.MustCompile(`^rotated to [a-z2-7]{16}$`)
	restoreHold = lazy.MustCompile(`^restored under epoch \d+: an administrator must confirm it`)
)

// IsRotation reports whether a suspended key's reason says that the key was rotated.
func IsRotation(reason string) bool { return strings.HasPrefix(reason, "rotated to ") }

// IsRotatedOut is like [IsRotation], but requires the exact form that a restore writes, which includes the
// successor's ID.
func IsRotatedOut(reason string) bool { return rotatedOut.MatchString(reason) }

// IsRestoreHold reports whether a reason indicates that a restore was awaiting confirmation.
func IsRestoreHold(reason string) bool { return restoreHold.MatchString(reason) }

// IsSuspendedAgain reports whether a restore suspended a key that was resumed after the snapshot.
func IsSuspendedAgain(reason string) bool {
	return strings.HasPrefix(reason, "suspended again by a restore: ")
}

// RestoreEpoch returns the epoch in a reason that a restore wrote, or 0.
func RestoreEpoch(reason string) uint64 {
	digits := strings.TrimFunc(reason, func(r rune) bool { return !unicode.IsDigit(r) })
	epoch, _ := strconv.ParseUint(digits, 10, 64)
	return epoch
}

// RecoveredOn returns the control node on which an administrator with this reason was recovered.
func RecoveredOn(reason string) (node string, recovered bool) {
	rest, recovered := strings.CutPrefix(reason, "recovered on control node ")
	node, _, _ = strings.Cut(rest, ";")
	return node, recovered
}

// IsUndoOf reports whether a configuration change with this reason undid the revision.
func IsUndoOf(reason, revision string) bool { return strings.HasPrefix(reason, "undo "+revision+": ") }

// IsUndo reports whether a configuration change with this reason undid any revision. It is for requests and
// records without ApplyRequest.via.
func IsUndo(reason string) bool {
	var epoch, index uint64
	_, err := fmt.Sscanf(reason, "undo %d.%d:", &epoch, &index)
	return err == nil
}

// IsSetup reports whether "iapmesh setup" made a configuration change that has no ApplyRequest.via.
func IsSetup(reason string) bool { return reason == "iapmesh setup" }
