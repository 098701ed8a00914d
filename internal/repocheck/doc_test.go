// Package repocheck_test checks the rules of the repository that a compiler does not: the layers of
// docs/architecture.md, the trust boundaries, and the conventions of CONTRIBUTING.md that a program can
// check. It reads only the source, so `make test` runs it everywhere.
package repocheck_test

import "os"

// repo is the whole repository. The tests do not change the working directory in TestMain instead: the go
// command would not notice, and would reuse a cached result after the files have changed.
var repo = os.DirFS("../..")
