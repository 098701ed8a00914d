package surface_test

import (
	"cmp"
	"go/ast"
	"go/parser"
	"go/token"
	"go/types"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/internal/release/surface"
)

const releasedAPI = `package api
import "m/internal/id"
type Server struct { base; Addr string }
type base struct{}
type Store interface { reader; Get() id.User }
type options struct{}
func New() options
type reader interface { /* methods */ }
`

func exportedNames(t *testing.T, dir, api, internal string) []string {
	t.Helper()
	return surface.ExportedNames("m", compileAPI(t, dir, api, internal))
}

// compileAPI compiles a package at dir, and the internal package that it exposes.
func compileAPI(t *testing.T, dir, api, internal string) []*types.Package {
	t.Helper()
	return compileAPIWith(t, dir, api, "m/internal/id", internal)
}

// compileAPIWith is like compileAPI, with the internal package at the given import path.
func compileAPIWith(t *testing.T, dir, api, internalPath, internal string) []*types.Package {
	t.Helper()
	compile := func(path, text string, imports types.Importer) *types.Package {
		fset := token.NewFileSet()
		file, err := parser.ParseFile(fset, "a.go", text, 0)
		if err != nil {
			t.Fatal(err)
		}
		pkg, err := (&types.Config{Importer: imports, IgnoreFuncBodies: true}).Check(path, fset, []*ast.File{file}, nil)
		if err != nil {
			t.Fatal(err)
		}
		return pkg
	}

	id := compile(internalPath, "package id; type User struct{}\n"+internal, nil)
	return []*types.Package{compile("m/"+dir, api, onePackage{id})}
}

func TestNewExportedNamesMustBeListedWithReason(t *testing.T) {
	t.Parallel()
	for name, tc := range map[string]struct {
		dir, api, internal, list string
		replace                  [2]string // old and new text to replace in the released source
		want                     string
	}{
		"unchanged":               {},
		"function":                {api: "func Run()", want: "api.Run: is new"},
		"type":                    {api: "type Route struct{}", want: "api.Route: is new"},
		"constant":                {api: "const Max = 1", want: "api.Max: is new"},
		"method":                  {api: "func (*Server) Stop()"},
		"promoted method":         {api: "func (base) Stop()"},
		"method of returned type": {api: "func (options) Set()"},
		"field":                   {replace: [2]string{"Addr", "Addr, Port"}},
		"exposed internal type":   {internal: "func (User) Name()"},
		"hidden internal type":    {internal: "type Group struct{ Name string }"},
		"unexported":              {api: "func run(); func (*Server) stop(); type t struct{ Field int }"},
		"client":                  {dir: "client", api: "func Run()"},
		"named like client":       {dir: "clients", api: "func Run()", want: "clients.Run: is new"},
		"generated":               {dir: "proto/v1", api: "func Run()"},
		"listed":                  {api: "func Run()", list: "# The header.\n\napi.Run  programs need it\n"},
		"no reason":               {api: "func Run()", list: "# The header.\napi.Run\n", want: "api.Run: is listed without"},
		"listed and removed":      {list: "api.Run programs need it", want: "api.Run: is listed, but"},
		"listed and released":     {list: "api.New programs need it", want: "api.New: is listed, but"},
		"field of a listed type":  {api: "type Route struct{ Owner string }", list: "api.Route a resource"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			dir := cmp.Or(tc.dir, "api")
			released := exportedNames(t, dir, releasedAPI, "")
			current := exportedNames(t, dir, strings.Replace(releasedAPI, tc.replace[0], tc.replace[1], 1)+tc.api, tc.internal)

			got := surface.CheckNewNames(released, current, tc.list)
			if len(got) != min(len(tc.want), 1) || tc.want != "" && !strings.HasPrefix(got[0], tc.want) {
				t.Errorf("CheckNewNames = %q, want one finding that starts with %q (empty means none)", got, tc.want)
			}
		})
	}
}

func TestMovedTypesAreComparedWithReleasedVersion(t *testing.T) {
	t.Parallel()
	const (
		declarations = "type Kind int; const Full Kind = 1; type Check struct{ Next []*Check; Size int }\n" +
			"func (*Check) Run() Kind; type Reader interface{ Read() }"
		aliases = `package api; import "m/internal/id"
type (Kind = id.Kind; Check = id.Check; Reader = id.Reader); const Full = id.Full`
	)
	released := compileAPI(t, "api", "package api; "+declarations, "")

	for name, tc := range map[string]struct{ from, to, apidiff, want string }{
		"only moved":         {},
		"used by a function": {apidiff: "- ./api.New: changed from func(...Kind) *Check to func(...Kind) *m/internal/id.Check"},
		"used elsewhere":     {apidiff: "- ./other.T.F: changed from m/api.Check to m/internal/id.Check"},
		"another moved type": {apidiff: "- ./api.New: changed from func(Check) to func(Kind)", want: "api.New"},
		"unrelated change":   {apidiff: "- ./api.Other: changed from Other to Other", want: "api.Other"},
		"removed function":   {apidiff: "- ./api.New: removed", want: "api.New"},
		"changed field":      {from: "Size int", to: "Size uint", want: "Check.Size: changed"},
		"removed method":     {from: "Run", to: "run", want: "Check.Run: removed"},
		"changed constant":   {from: "1", to: "2", want: "Full: changed"},
		"larger interface":   {from: "Read()", to: "Read(); Close()", want: "Reader.Close: is now required"},
		"new field":          {from: "Size", to: "Size, Limit"},
	} {
		current := compileAPI(t, "api", aliases, strings.Replace(declarations, tc.from, tc.to, 1))
		moves := surface.FindMoves("m", released, current)

		got := moves.Breaks("m", []string{cmp.Or(tc.apidiff, "- ./api.Check: changed from Check to Check")})
		if (len(got) == 0) != (tc.want == "") || !strings.Contains(strings.Join(got, "\n"), tc.want) {
			t.Errorf("%s: findings = %q, want them to contain %q (empty means none)", name, got, tc.want)
		}
	}
}

func TestInternalPackageCanMoveWithoutAlias(t *testing.T) {
	t.Parallel()
	const (
		declarations = "type Box struct{ Owner *User; Size int }; type Reader interface{ Read() }"
		movedTo      = "m/internal/group/id"
	)
	compile := func(path, internal string) []*types.Package {
		api := `package api; import "` + path + `"; func New(id.Reader) *id.Box`
		return compileAPIWith(t, "api", api, path, internal)
	}
	released := compile("m/internal/id", declarations)

	for name, tc := range map[string]struct{ from, to, apidiff, want string }{
		"only moved":       {},
		"changed field":    {from: "Size int", to: "Size uint", want: "internal/id.Box.Size: changed"},
		"removed field":    {from: "Size int", to: "size int", want: "internal/id.Box.Size: removed"},
		"larger interface": {from: "Read()", to: "Read(); Close()", want: "Reader.Close: is now required"},
		"another type":     {apidiff: "- ./api.New: changed from m/internal/id.Box to " + movedTo + ".User", want: "api.New"},
	} {
		current := compile(movedTo, strings.Replace(declarations, tc.from, tc.to, 1))
		finding := cmp.Or(tc.apidiff, "- ./api.New: changed from *m/internal/id.Box to *"+movedTo+".Box")

		moves := surface.FindMoves("m", released, current)
		got := moves.Breaks("m", []string{finding})
		got = append(got, surface.Breaks(surface.ExposedTypes("m", released), moves.ExposedTypes("m", current))...)

		if (len(got) == 0) != (tc.want == "") || !strings.Contains(strings.Join(got, "\n"), tc.want) {
			t.Errorf("%s: findings = %q, want %q", name, got, tc.want)
		}
	}
}
