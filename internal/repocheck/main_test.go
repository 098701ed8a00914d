// Package repocheck_test checks the rules of the repository that a compiler does not: the layers of
// docs/architecture.md, which package may import which, and the habits of CONTRIBUTING.md that a program can
// check. It reads only the source, so `make test` runs it everywhere.
package repocheck_test

import (
	"fmt"
	"os"
	"testing"
)

// TestMain runs the checks in the root of the repository.
func TestMain(m *testing.M) {
	if err := os.Chdir("../.."); err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
	m.Run()
}
