//go:build race

package nodetest

// RaceDetector reports whether the race detector is enabled. Tests that move control nodes are skipped if it
// is, because raft 1.8 reads a member's address without holding its lock (updateLastAppended in
// replication.go) while a new address is written. The race is harmless, since raft uses only the member's ID,
// which does not change. We cannot avoid updating the address in Raft's configuration, because a starting
// control node uses it to find the others before it has a view. See
// https://github.com/hashicorp/raft/issues/681.
const RaceDetector = true
