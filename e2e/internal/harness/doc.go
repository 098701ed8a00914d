// Package harness runs the iapmesh binary for the end-to-end suites. It requires Linux.
//
// A [DevMesh] is a running `iapmesh dev`. A [MixedMesh] runs each node as a separate process, which may be an
// older release. A [CommandLine] runs commands as an administrator, and a [Person] is a user with a browser.
//
// Each suite calls [Main] from its TestMain, and then runs in the e2e directory. The binary comes from
// IAPMESH_BIN, or is built once. Everything listens on loopback or in the test's network namespaces, and
// nothing is written outside the tests' directories. Code that only one suite needs stays in that suite.
package harness
