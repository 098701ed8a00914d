package surface

import (
	"cmp"
	"go/types"
	"regexp"
	"slices"
	"strings"
)

// Moves describes the released types that have become aliases of types in other packages. That is compatible,
// but apidiff reports it as a change, and does not compare the members of such types.
type Moves struct {
	names   map[string]string // maps both old and new names to the released name, as PATH.NAME
	was, is Surface           // the moved types and their constants, under the released names
}

// FindMoves compares the importable packages of two versions.
func FindMoves(released, current []*types.Package) Moves {
	m := Moves{map[string]string{}, New(), New()}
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

// Rename returns the release's ExportedNames, plus the current names of the members of moved types.
func (m Moves) Rename(module string, released []string) []string {
	all := slices.Clone(released)
	for is, was := range m.names {
		for _, name := range released {
			if member, ok := strings.CutPrefix(module+"/"+name, was+"."); ok {
				all = append(all, strings.TrimPrefix(is, module+"/")+"."+member)
			}
		}
	}
	slices.Sort(all)
	return all
}
