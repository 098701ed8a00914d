// Package lazy compiles package-level regular expressions and templates on first use. The CLI and the node
// share one binary, so every CLI call would otherwise pay for compiling the server's patterns and templates.
//
// In a test binary, everything is compiled immediately. An invalid pattern or template therefore fails the
// tests of every package that imports it, even if no test uses it.
package lazy

import (
	"os"
	"strings"
	"sync"
)

// Parse returns a function that calls parse(source) once and then returns the result without locking or
// allocating. The function is safe for concurrent use. parse should panic if the source is invalid.
func Parse[T any](parse func(source string) T, source string) func() T {
	get := sync.OnceValue(func() T { return parse(source) })
	if inTestBinary() {
		get()
	}
	return get
}

// inTestBinary checks the program's name instead of calling testing.Testing, so that CLI scripts, which run
// the test binary as "iapmesh", behave like the released program.
func inTestBinary() bool {
	return len(os.Args) > 0 && strings.HasSuffix(strings.TrimSuffix(os.Args[0], ".exe"), ".test")
}
