package surface

import (
	"go/token"
	"go/types"
	"maps"
	"slices"
	"strings"
)

// ExportedNames lists, sorted, the top-level names that a module's importable packages export, such as
// "keyring.Key". Fields and methods are left out: if adding one needed a reason, contributors would work
// around it with type assertions and context values.
func ExportedNames(module string, importable []*types.Package) []string {
	var names []string
	for _, pkg := range importable {
		for _, name := range pkg.Scope().Names() {
			if token.IsExported(name) {
				names = append(names, strings.TrimPrefix(pkg.Path(), module+"/")+"."+name)
			}
		}
	}

	slices.Sort(names)
	return names
}

// CheckNewNames compares two results of ExportedNames. It returns a finding for each new name that list does
// not explain, and for each listed name that is not new. Package client and the generated API may grow
// freely.
//
// Each line of list has a name and its reason, or is a comment that begins with #:
//
//	node/resource.Owner the type of a new field of a resource
func CheckNewNames(released, current []string, list string) (findings []string) {
	added := map[string]bool{}
	for _, name := range current {
		_, isReleased := slices.BinarySearch(released, name)
		if !isReleased && !strings.HasPrefix(name, "client.") && !strings.HasPrefix(name, "proto/") {
			added[name] = true
		}
	}

	for line := range strings.Lines(list) {
		words := strings.Fields(line)
		if len(words) == 0 || strings.HasPrefix(words[0], "#") {
			continue
		}

		name := words[0]
		if !added[name] {
			findings = append(findings, name+": is listed, but is not a new exported name")
		} else if len(words) == 1 {
			findings = append(findings, name+": is listed without a reason: write it after the name")
		}
		delete(added, name)
	}

	for _, name := range slices.Sorted(maps.Keys(added)) {
		findings = append(findings,
			name+": is new: unexport it, move it to an internal package, or list it with a reason")
	}
	return findings
}
