package confighistory

import (
	"crypto/rand"
	"encoding/hex"
)

// NoExportID is the prefix of the one-time ID that apply assigns to exported resources that have no export
// ID. Such exports count as one writer. However, each apply gets a new ID, so a base hash that an earlier
// apply made stale is not accepted. The prefix is stored in the history.
const NoExportID = "none-"

// NewExportID returns a value for ApplyRequest.exports. The ID is random, so that two exports of the same
// configuration cannot overwrite each other's changes (docs/decisions/0110).
func NewExportID() string {
	var id [8]byte
	rand.Read(id[:])
	return hex.EncodeToString(id[:])
}
