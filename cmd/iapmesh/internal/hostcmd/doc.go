// Package hostcmd implements the commands that create, run and recover nodes, such as setup, init, run,
// check, leave, recover and dev, and the commands for seals, stores and snapshots. Most of them run on a
// node's machine, and use its node.yaml and data directory.
package hostcmd
