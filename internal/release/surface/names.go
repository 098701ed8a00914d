package surface

import (
	"go/types"
	"maps"
	"slices"
	"strings"
)

// ExportedNames lists, sorted, the names that other programs can use through a module's importable packages,
// such as "keyring.Key" and "keyring.Key.State". That includes the fields and methods of the internal and
// unexported types that these packages expose. A promoted method is listed only for the type that declares
// it.
func ExportedNames(module string, importable []*types.Package) []string {
	names := map[string]bool{}
	nameOf := func(object types.Object) string {
		return strings.TrimPrefix(object.Pkg().Path(), module+"/") + "." + object.Name()
	}

	for _, pkg := range importable {
		for _, name := range pkg.Scope().Names() {
			if object := pkg.Scope().Lookup(name); object.Exported() {
				names[nameOf(object)] = true
			}
		}
	}
	for exposed := range walkTypes(module, importable).seen {
		for _, member := range declaredMembers(exposed.Type()) {
			field, isField := member.(*types.Var)
			if member.Exported() || isField && field.Embedded() { // an embedded type promotes its members
				names[nameOf(exposed)+"."+member.Name()] = true
			}
		}
	}
	return slices.Sorted(maps.Keys(names))
}

// declaredMembers returns the fields and methods of a named type, excluding members promoted from embedded
// fields.
func declaredMembers(t types.Type) (all []types.Object) {
	switch underlying := t.Underlying().(type) {
	case *types.Struct:
		for field := range underlying.Fields() {
			all = append(all, field)
		}
	case *types.Interface:
		for method := range underlying.Methods() {
			all = append(all, method)
		}
	}

	for method := range t.(*types.Named).Methods() {
		all = append(all, method)
	}
	return all
}

// CheckNewNames compares two results of ExportedNames. It returns a finding for each new name that list does
// not explain, and for each listed name that is not new. Package client and the generated API may grow
// freely.
//
// Each line of list has a name and its reason, or is a comment that begins with #:
//
//	node/resource.Route.Owner a new field of a resource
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
