package confighistory

import (
	"crypto/rand"
	"encoding/hex"
)

// NewExportID returns a value for ApplyRequest.exports. The ID is random, so that two exports of the same
// configuration cannot overwrite each other's changes (docs/decisions/0110).
func NewExportID() string {
	var id [8]byte
	rand.Read(id[:])
	return hex.EncodeToString(id[:])
}
