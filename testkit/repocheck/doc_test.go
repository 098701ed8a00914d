// Package repocheck_test checks the repository's rules that a compiler does not: the layers in
// docs/contributing/architecture.md, the trust boundaries, and those conventions in CONTRIBUTING.md that a program can
// check. It reads only the source, so `make test` runs it everywhere.
package repocheck_test

import "os"

// repo is the root of the repository. The tests use it rather than change the working directory in
// TestMain, because the go command would not notice that, and would reuse a cached result after the files
// have changed.
var repo = os.DirFS("../..")
