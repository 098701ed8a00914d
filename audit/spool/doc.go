// Package spool stores a node's audit records on its disk, in order, until an aggregator has acknowledged
// them. No decision may be lost when a machine crashes, so a proxy answers only after the record is on
// disk.
//
// Append adds a record and returns a Ticket, which says when the record is on disk. A sync begins when
// somebody waits for it, and all records that were appended until then share it. What a Ticket reported as
// stored is still there after kill -9 or a power cut. If a sync fails, the spool accepts no more records
// until the process is restarted, because the kernel may have dropped data that it could not write. The next
// Open begins a new run.
//
// The spool has a maximum size. When it is full, it refuses ordinary records, and has room left for
// denials, then for the actions of the leader, and last for gap records. Requests that a route serves without
// a record are counted by Gap, and the count is recorded when there is room again.
// Anonymous requests get only a share of the spool: see AdmitsAnonymous.
//
// The directory has segments of a fixed size, filled with zeros before use, so that a sync writes data and
// no metadata. A segment begins with the edge of the tree at its first record, so it can be read without
// the earlier ones. audit/collect sends what Reader reads, and calls Acknowledge.
package spool
