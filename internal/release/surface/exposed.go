package surface

import (
	"go/types"
	"strings"
)

// ExposedTypes returns the fields and methods of the internal types that a module's importable packages
// expose. Other programs can use these types without importing them, but apidiff compares only their names.
func ExposedTypes(module string, importable []*types.Package) Surface {
	return walkTypes(module, importable).Surface
}

// walkTypes visits every type of the module that is reachable from the packages' exported names.
func walkTypes(module string, importable []*types.Package) typeWalk {
	w := typeWalk{New(), module, map[*types.TypeName]bool{}}
	for _, pkg := range importable {
		for _, name := range pkg.Scope().Names() {
			if object := pkg.Scope().Lookup(name); object.Exported() {
				w.visit(object.Type())
			}
		}
	}
	return w
}

type typeWalk struct {
	Surface
	module string
	seen   map[*types.TypeName]bool
}

func (w typeWalk) visit(t types.Type) {
	switch t := types.Unalias(t).(type) {
	case *types.Named:
		for argument := range t.TypeArgs().Types() {
			w.visit(argument)
		}
		w.visitNamed(t.Origin())
	case *types.Map:
		w.visit(t.Key())
		w.visit(t.Elem())
	case interface{ Elem() types.Type }: // pointers, slices, arrays, channels
		w.visit(t.Elem())
	case *types.Signature:
		w.visit(t.Params())
		w.visit(t.Results())
	case *types.Tuple:
		for v := range t.Variables() {
			w.visit(v.Type())
		}
	case *types.Struct, *types.Interface:
		for _, member := range members(t) {
			w.visit(member.Type())
		}
		w.visitEmbedded(t)
	}
}

// visitEmbedded visits the unexported types that a struct embeds, because their exported members are
// promoted.
func (w typeWalk) visitEmbedded(t types.Type) {
	fields, ok := t.(*types.Struct)
	if !ok {
		return
	}
	for field := range fields.Fields() {
		if field.Embedded() && !field.Exported() {
			w.visit(field.Type())
		}
	}
}

func (w typeWalk) visitNamed(t *types.Named) {
	if t.Obj().Pkg() == nil || w.seen[t.Obj()] {
		return
	}
	dir, ours := strings.CutPrefix(t.Obj().Pkg().Path(), w.module+"/")
	if !ours {
		return
	}
	w.seen[t.Obj()] = true
	w.visit(t.Underlying())
	for _, member := range members(t) {
		w.visit(member.Type())
	}
	if strings.Contains("/"+dir+"/", "/internal/") {
		w.offerType(dir+"."+t.Obj().Name(), t)
	}
}

// offerType adds a type with its fields and methods to s.
func (s Surface) offerType(name string, t types.Type) {
	for _, member := range members(t) {
		s.Offers[name+"."+member.Name()] = typeText(member.Type())
		if types.IsInterface(t) {
			s.Requires[name+"."+member.Name()] = name
		}
	}
	switch underlying := t.Underlying().(type) {
	case *types.Struct:
		s.Offers[name] = "struct"
	case *types.Interface:
		s.Offers[name] = "interface"
	default:
		s.Offers[name] = typeText(underlying)
	}
	if types.Comparable(t) {
		s.Offers[name+", with =="] = ""
	}
}

// members returns the exported fields and methods of a type.
func members(t types.Type) (all []types.Object) {
	if fields, ok := t.Underlying().(*types.Struct); ok {
		for f := range fields.Fields() {
			if f.Exported() {
				all = append(all, f)
			}
		}
	}
	if !types.IsInterface(t) {
		t = types.NewPointer(t)
	}
	for method := range types.NewMethodSet(t).Methods() {
		if method.Obj().Exported() {
			all = append(all, method.Obj())
		}
	}
	return all
}

// typeText formats a type. It omits a function's parameter names, because renaming them is compatible.
func typeText(t types.Type) string {
	if f, ok := t.(*types.Signature); ok {
		unnamed := func(tuple *types.Tuple) *types.Tuple {
			var list []*types.Var
			for v := range tuple.Variables() {
				list = append(list, types.NewParam(0, nil, "", v.Type()))
			}
			return types.NewTuple(list...)
		}
		t = types.NewSignatureType(nil, nil, nil, unnamed(f.Params()), unnamed(f.Results()), f.Variadic())
	}
	return types.TypeString(t, nil)
}
