package keyname

import "regexp"

// The stored reasons of keys that a restore suspends because of records in the audit log.
const (
	RotatedTo = "rotated to " // followed by the successor's ID
	Excluded  = "held back when a restoration was confirmed"
)

var rotatedOut = regexp.MustCompile("^" + RotatedTo + "[a-z2-7]{16}$")

// IsRotatedOut reports whether a suspended key's reason is RotatedTo and a key ID.
func IsRotatedOut(reason string) bool { return rotatedOut.MatchString(reason) }
