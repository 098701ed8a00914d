// Package surface lists what a version of iapmesh offers to the scripts, files and programs of its users, and
// finds what a later version takes away. Both lists are derived from source or programs, never kept by hand.
// It compares names and types, not behaviour. The command in compare/ uses it for `make check`.
//
// That command compiles this package into the released program, too. So it imports only the standard library
// and cobra.
package surface

import (
	"fmt"
	"slices"
)

// Surface is one part of what a version offers, such as its commands.
type Surface struct {
	// Offers has the type of each thing, by a name such as "iapmesh get --watch". The type may be empty.
	Offers map[string]string
	// Requires has what users must give, and to what: "iapmesh apply --file" to "iapmesh apply".
	Requires map[string]string
}

// New returns an empty surface.
func New() Surface { return Surface{Offers: map[string]string{}, Requires: map[string]string{}} }

// Breaks lists, sorted, what worked with the released version and does not work with the current one.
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
