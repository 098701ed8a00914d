// Package integration_test runs whole meshes in one process, with node/nodetest: real nodes, Raft and TLS, on a
// network that a test can partition and with clocks that it can move. The tests need neither root nor other
// programs. Tests of the real binary are in e2e.
package integration_test
