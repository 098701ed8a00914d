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
	add := func(object types.Object, path ...string) {
		dir := strings.TrimPrefix(object.Pkg().Path(), module+"/")
		names[dir+"."+strings.Join(append(path, object.Name()), ".")] = true
	}

	for _, pkg := range importable {
		for _, name := range pkg.Scope().Names() {
			if object := pkg.Scope().Lookup(name); object.Exported() {
				add(object)
			}
		}
	}
	for exposed := range walkTypes(module, importable).seen {
		for _, member := range declaredMembers(exposed.Type()) {
			if member.Exported() {
				add(member, exposed.Name())
			}
		}
	}
	return slices.Sorted(maps.Keys(names))
}

// declaredMembers returns the fields and methods of a named type, without the promoted ones.
func declaredMembers(t types.Type) (all []types.Object) {
	switch underlying := t.Underlying().(type) {
	case *types.Struct:
		for field := range underlying.Fields() {
			all = append(all, field)
		}
	case *types.Interface:
		for method := range underlying.ExplicitMethods() {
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
// In list, comments give the reason for the names that follow them, up to the next blank line:
//
//	# A new field of a resource.
//	node/resource.Route.Owner
func CheckNewNames(released, current []string, list string) (findings []string) {
	added := map[string]bool{}
	for _, name := range current {
		_, isReleased := slices.BinarySearch(released, name)
		if !isReleased && !strings.HasPrefix(name, "client.") && !strings.HasPrefix(name, "proto/") {
			added[name] = true
		}
	}

	hasReason := false
	for line := range strings.Lines(list) {
		switch name := strings.TrimSpace(line); {
		case name == "" || name[0] == '#':
			hasReason = strings.Trim(name, "# ") != "" || hasReason && name != ""
		case !added[name]:
			findings = append(findings, name+": is listed, but is not a new exported name")
		case !hasReason:
			findings = append(findings, name+": is listed without a comment that gives the reason")
			fallthrough
		default:
			delete(added, name)
		}
	}

	for _, name := range slices.Sorted(maps.Keys(added)) {
		findings = append(findings, name+": is new: unexport it, move it to an internal package, or list it")
	}
	return findings
}
