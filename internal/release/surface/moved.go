package surface

import (
	"cmp"
	"go/types"
	"regexp"
	"slices"
	"strings"
)

// Moves describes the released types that are now declared elsewhere: importable types that have become
// aliases, and internal types whose package has moved to another directory. Both are compatible, but apidiff
// reports them as changes, and does not compare the members of such types.
type Moves struct {
	names   map[string]string // maps both old and new names to the released name, as PATH.NAME
	was, is Surface           // the moved types and their constants, under the released names
}

// FindMoves compares the importable packages of two versions.
func FindMoves(module string, released, current []*types.Package) Moves {
	m := Moves{map[string]string{}, New(), New()}
	m.addInternal(walkTypes(module, released).seen, walkTypes(module, current).seen)

	for _, pkg := range released {
		i := slices.IndexFunc(current, func(p *types.Package) bool { return p.Path() == pkg.Path() })
		if i < 0 {
			continue
		}

		for _, name := range pkg.Scope().Names() {
			if is := current[i].Scope().Lookup(name); is != nil && is.Exported() {
				m.add(pkg.Path()+"."+name, pkg.Scope().Lookup(name), is)
			}
		}
	}
	return m
}

// addInternal pairs each exposed internal type that has left its directory with the exposed type of the same
// name, in a package of the same name. No other program can spell either path, so no alias is needed.
func (m Moves) addInternal(released, current map[*types.TypeName]bool) {
	path := func(t *types.TypeName) string { return t.Pkg().Path() + "." + t.Name() }

	for was := range released {
		var candidates []string
		for is := range current {
			if is.Name() == was.Name() && is.Pkg().Name() == was.Pkg().Name() {
				candidates = append(candidates, path(is))
			}
		}

		name := path(was)
		if strings.Contains(name, "/internal/") && len(candidates) == 1 && candidates[0] != name {
			m.names[name] = name
			m.names[candidates[0]] = name
		}
	}
}

func (m Moves) add(name string, was, is types.Object) {
	if c, ok := was.(*types.Const); ok { // apidiff ignores a constant's value if its type has moved
		m.was.Offers[name] = c.Val().ExactString()
	}
	if c, ok := is.(*types.Const); ok {
		m.is.Offers[name] = c.Val().ExactString()
	}

	old, _ := was.(*types.TypeName)
	target, _ := types.Unalias(is.Type()).(*types.Named)
	if old != nil && !old.IsAlias() && target != nil && target.Obj().Pkg() != is.Pkg() {
		m.names[name], m.names[target.String()] = name, name
		m.was.offerType(name, old.Type())
		m.is.offerType(name, target)
	}
}

var (
	typeName   = regexp.MustCompile(`\w[\w./-]*`)
	typeChange = regexp.MustCompile(`^- \.(/[^.]+)\.\S+: changed from (.+) to (.+)$`)
)

// restore replaces the names of moved types in text with their released names. Unqualified names belong to
// pkg.
func (m Moves) restore(pkg, text string) (restored string, hasMoved bool) {
	restored = typeName.ReplaceAllStringFunc(text, func(name string) string {
		released := cmp.Or(m.names[name], m.names[pkg+"."+name])
		hasMoved = hasMoved || released != ""
		return cmp.Or(released, name)
	})
	return restored, hasMoved
}

// Breaks adjusts apidiff's findings for moved types. It drops the findings that a move explains, and adds the
// incompatible changes within moved types.
func (m Moves) Breaks(module string, findings []string) []string {
	for name, text := range m.is.Offers {
		m.is.Offers[name], _ = m.restore("", text)
	}

	breaks := Breaks(m.was, m.is)
	for _, finding := range findings {
		if change := typeChange.FindStringSubmatch(finding); change != nil {
			from, hasMoved := m.restore(module+change[1], change[2])
			if to, _ := m.restore(module+change[1], change[3]); hasMoved && from == to {
				continue
			}
		}
		breaks = append(breaks, finding)
	}
	return breaks
}

// ExposedTypes is like the function ExposedTypes for the current version, but calls moved types by their
// released names.
func (m Moves) ExposedTypes(module string, current []*types.Package) Surface {
	rename := func(name string) string {
		dir, rest, _ := strings.Cut(name, ".")
		typ := rest[:strings.IndexAny(rest+".", ".,")]
		if released := m.names[module+"/"+dir+"."+typ]; strings.Contains(released, "/internal/") {
			return strings.TrimPrefix(released, module+"/") + rest[len(typ):]
		}
		return name
	}

	exposed, renamed := ExposedTypes(module, current), New()
	for name, text := range exposed.Offers {
		renamed.Offers[rename(name)], _ = m.restore("", text)
	}
	for name, owner := range exposed.Requires {
		renamed.Requires[rename(name)] = rename(owner)
	}
	return renamed
}
