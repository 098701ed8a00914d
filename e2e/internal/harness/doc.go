// Package harness runs the iapmesh binary for the end-to-end suites. It needs Linux.
//
// A [DevMesh] is `iapmesh dev`. A [MixedMesh] runs each node as a process of its own, which may be an older
// release. A [CommandLine] runs commands as an administrator, and a [Person] is a user with a browser.
//
// Each suite calls [Main] from its TestMain, and then runs in the directory e2e. The binary is IAPMESH_BIN, or
// is built once. Everything listens on loopback or in network namespaces of the test, and nothing is written
// outside the tests' directories. Code that only one suite needs stays in that suite.
package harness
