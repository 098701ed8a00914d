// Package collect implements the aggregator, which verifies and stores the audit logs of all nodes, answers
// queries, and exports records. The node's shipper and the independent verifier are in ship and verify.
//
// The aggregator stores frames exactly as they arrive, and only together with a checkpoint that proves them.
// It acknowledges them once they are on disk. If the connection breaks before that, the node resends the
// records, and each record is still stored only once. The sender is identified by the connection's
// certificate, not by the message. If a node sends a log that contradicts what it sent before, the aggregator
// logs an error, stores the evidence, and refuses the rest of that run. Records that a node is not allowed to
// write are stored but not trusted (docs/decisions/0006).
//
// A run is stored in files named <dir>/<node>/<run>/<first record>.segment. Each file starts with an edge,
// followed by records. Each batch of records is followed by the checkpoint that proves it, the aggregator's
// countersignature, and the edge at which the next batch starts. The Copier replicates records from other
// aggregators into additional lanes (lanes.go). A closed segment is converted to a pack in the archive and
// indexed (convert.go). A search uses the index where there is one, and scans the other segments (search.go;
// see docs/decisions/0057-the-audit-store-is-parquet-with-an-index.md). The Scrubber rereads old files and
// repairs them (scrub.go).
//
// # Terms
//
//   - Run (audit/id.go): The log from one node start, numbered from 0. Its first record names the previous
//     run.
//   - Frame (audit/frame.go): A checksummed record, checkpoint or edge.
//   - Edge (audit/frame.go): The hashes needed to extend a tree without its earlier records. An edge starts
//     each segment and follows each checkpoint.
//   - Part (copystore.go): The records from an edge to their checkpoint; the unit in which copies are
//     verified. In audit/internal/index, one pack's index.
//   - Lane (lanes.go): An append-only sequence of a run's segments (runLog). Lanes can skip records and
//     overlap, so copies can arrive late.
//   - First-hand lane (ingest.go): Records received directly from the node. Exports use a copy only if this
//     lane is damaged.
//   - Copy lane (copystore.go): Replicated or salvaged records (copy-1, copy-2, …). Out-of-order records
//     start a new lane. copy-expired and copy-deleted hold only a marker.
//   - Shared lane (bucketlist.go): A read-only view of a series in the bucket.
//   - Segment (segment.go): One file in a lane, named after its first record. Only the last segment is open.
//   - Stretch (lanes.go): A segment and its record range.
//   - Holding (ranges.go): All records of a run across an aggregator's lanes.
//   - Pack (convert.go): A closed segment in Parquet, readable as the same bytes at the same path.
//   - Archive (archive.go): Packs, index files and their in-memory catalog.
//   - Piece (search.go): A segment and its index as seen by one search.
//   - Marker (retention.go): An edge and a checkpoint that replace expired records, so that the rest stay
//     verifiable.
//   - Owner (bucket.go): The aggregator that uploaded an object and tends (merges or deletes) it. Others take
//     over when the owner leaves.
//   - Series (bucketlist.go): One owner's lane in the bucket, with its own marker.
//   - Withhold (bucketmove.go): Skip uploading a copy that another aggregator will upload.
//   - Drop (bucketmove.go): Delete a withheld copy after comparing it with the bucket.
//   - Doom (bucketretention.go): Schedule an object's deletion in five minutes, so that all aggregators see
//     its marker first.
//   - Retire (compact.go): Stop using an index file and delete it a minute later.
//   - Suspect (damage.go): Flag an unreadable segment for the Scrubber to check immediately.
//   - Salvage (repair.go): Copy a damaged segment's intact parts to a copy lane.
//
// # Segment lifecycle
//
//  1. Created. runLog.begin writes an edge to a new file.
//  2. Open. Records wait in memory for a checkpoint. One write appends the records, the countersigned
//     checkpoint and the next edge, and is synced before the acknowledgment. After a crash, runLog.open
//     truncates an unfinished write but keeps complete writes that follow damage.
//  3. Closed. A segment becomes immutable when it is full or old, or when the lane skips records.
//  4. Packed. With the audit-store feature, convert writes, verifies, indexes and catalogs the pack before
//     removing the file. Empty segments get no pack. With a bucket, copies are withheld and packed only if no
//     other aggregator will upload them.
//  5. Deleted. Retention writes a marker and then removes the lane's oldest segments.
//
// A segment can be damaged at any stage. checkSegment confirms the damage under upkeep, closes the segment
// and removes unverifiable records from the holding. Segments are never rewritten, because readers and
// exports remember offsets. Instead, repair fetches or salvages the records into a copy lane, verifies them
// and removes the damaged segment. If a mesh owner accepts the loss, a readable segment stays. Records that
// no segment ever held are a gap (gaps.go).
//
// Readers take a list of segments (extent) and release the lane's lock, so a listed segment can be packed or
// removed at any time.
//
// # Lock order
//
// Acquire locks in this order, and never hold two locks of the same level.
//
//  1. Aggregator.upkeep: Conversion, index merges, deletion, damage tracking and bucket listing. It is held
//     during bucket I/O. Ingestion never waits for it.
//  2. Copier.writing: Finding missing records and storing their copy.
//  3. changeLog.mu, Exporter.mu: The order of changes; an export's position.
//  4. Aggregator.mu: The lane map, including while a lane is opened.
//  5. runLog.mu, indexer.mu: One lane or one segment's index, including during I/O.
//  6. archive.mu, bucket.mu, Copier.mu, damageList.mu, exportProgress.mu: In-memory state.
package collect
