// Package disk detects stalled disks, and predicts when a disk will be full. Packages audit/spool and
// audit/collect handle disks that are already full.
//
// A stalled disk returns no error; its writes simply never complete. A [Watch] times the writes that its
// callers announce. It also makes a small probe write in each directory, so that it notices stalls on idle
// disks. It measures time by counting its own ticks, so neither a clock jump nor a pause of the whole process
// is mistaken for a stall. Callers decide how to respond to a stall, and handle writes that fail.
//
// A [Forecast] extrapolates the free space measured over the last week. A single short burst of writes is not
// treated as a trend. Measurements are persisted across restarts. Reading the result does no disk I/O.
package disk
