// Package hostcmd has the commands that create, run and recover nodes: setup, init, run, check, leave,
// recover, seal, store, snapshot, dev and "admin recover". Most of them run on a node's machine, and use its
// node.yaml and data directory.
package hostcmd
