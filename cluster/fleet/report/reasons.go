package report

// Reasons why a node stops serving without being quarantined by an administrator. Nodes compare and store
// these strings, so they must never change.
const (
	ReasonRestored    = "the mesh was restored after this node's view"
	ReasonUnknownNode = "the mesh has no record of this node, after a restore or lost commits"
	ReasonLostEpoch   = "its view is from an epoch that the mesh has lost: let it join again with an empty " +
		"data directory"
)

// IsFence reports whether reason means that the node stopped serving because its view no longer matches the
// mesh's history, for example after a restore.
func IsFence(reason string) bool {
	return reason == ReasonRestored || reason == ReasonUnknownNode || reason == ReasonLostEpoch
}
