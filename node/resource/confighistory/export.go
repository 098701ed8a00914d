package confighistory

import (
	"cmp"
	"crypto/rand"
	"encoding/hex"

	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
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

// IdentifyExport assigns an export ID to the resources that have a "# base:" line but were exported without
// an ID. Otherwise the leader would treat them as the caller's handwritten file, and would not detect when
// that file later reverts them. The request must have no other bases yet, and its Exports must not be nil.
func IdentifyExport(req *iapmeshv1.ApplyRequest) {
	id := NoExportID + NewExportID()
	for ref := range req.Base {
		req.Exports[ref] = cmp.Or(req.Exports[ref], id)
	}
}
