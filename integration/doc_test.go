// Package integration_test runs whole meshes in one process, with testkit/nodetest: real nodes, Raft and TLS, on a
// network that a test can partition and with clocks that it can move. The tests need neither root nor other
// programs. `make test-all` runs them, while `make test` runs only the subpackage core. Tests of the real binary
// are in e2e.
package integration_test
