// Package surface lists the interfaces that a version of iapmesh offers to users' scripts, files and
// programs, and detects breaking changes in a later version. The lists are derived from source code or
// binaries, never maintained by hand. The package compares names and types, not behavior. The command in
// compare/ uses it for `make check`.
//
// That command also compiles this package into the released program, so the package imports only the standard
// library and cobra.
package surface

import (
	"fmt"
	"slices"
)

// Surface is one part of a version's public interface, such as its commands.
type Surface struct {
	// Offers maps the name of each item, such as "iapmesh get --watch", to its type. The type may be empty.
	Offers map[string]string
	// Requires maps each required item to the item that requires it, such as "iapmesh apply --file" to "iapmesh
	// apply".
	Requires map[string]string
}

// New returns an empty surface.
func New() Surface { return Surface{Offers: map[string]string{}, Requires: map[string]string{}} }

// Breaks returns the sorted breaking changes between the released version and the current one.
func Breaks(released, current Surface) []string {
	var breaks []string
	for name, was := range released.Offers {
		switch is, ok := current.Offers[name]; {
		case !ok:
			breaks = append(breaks, name+": removed")
		case is != was:
			breaks = append(breaks, fmt.Sprintf("%s: changed from %q to %q", name, was, is))
		}
	}
	for name, by := range current.Requires {
		_, inUse := released.Offers[by]
		if _, required := released.Requires[name]; inUse && !required {
			breaks = append(breaks, name+": is now required")
		}
	}
	slices.Sort(breaks)
	return breaks
}
