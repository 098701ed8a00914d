// Package audit makes a node's audit log tamper-evident: anyone with the public keys can detect a missing or
// modified record. It defines the records, the Merkle tree over them (RFC 6962) and the signed checkpoints of
// that tree, and verifies all three. See docs/decisions/0006-audit-records-are-merkle-leaves.md.
//
// # Writing a log
//
// Each time a node starts, it begins a new [Run] with an empty [Tree]
// (docs/decisions/0028-one-process-for-each-node.md). The node encodes each [Record] as JSON and appends its
// [LeafHash] to the tree. A record's sequence number is its position in the tree, and its [ID] is
// node/run/seq.
//
// Every second, the node signs a [Checkpoint], which contains the tree's size, its root hash and the time.
// The log is a sequence of frames ([Frame]) that carry the records and checkpoints.
//
// # Verifying a log
//
// Pass the frames of each run, in order, to [Verifier.Add], and then call [Verifier.Report]. The [Report] has
// a [Finding] for each problem, and [Report.OK] is false if any finding is alarming, such as a modified or
// missing record.
//
// A record is proved once a checkpoint that covers it has been verified. If the record is later modified,
// dropped, inserted or moved, the root hash no longer matches. Records after the last checkpoint are reported
// as unproved, which is normal for a growing log. A log alone cannot show that its end was cut off, so pass
// its expected size to [Verifier.Require]. That size must never come from an aggregator.
//
// # Related packages
//
// This package opens no files or connections. Package audit/spool stores a node's records on its disk,
// audit/collect gathers them on aggregators, and audit/export sends them to receivers outside the mesh.
package audit
