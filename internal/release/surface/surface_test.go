package surface_test

import (
	"fmt"
	"go/ast"
	"go/parser"
	"go/token"
	"go/types"
	"net/netip"
	"os"
	"reflect"
	"regexp"
	"strings"
	"testing"
	"testing/fstest"

	"github.com/google/go-cmp/cmp"
	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/iapmesh/iapmesh/internal/release/surface"
)

// edit is one replacement in a text: the substring `old` becomes `with`. want is a substring of the
// expected report; empty means that the edit breaks nothing.
type edit struct{ old, with, want string }

func checkEdits(t *testing.T, text string, read func(string) (surface.Surface, error), edits map[string]edit) {
	t.Helper()
	released, err := read(text)
	if err != nil {
		t.Fatal(err)
	}

	for name, e := range edits {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			if !strings.Contains(text, e.old) {
				t.Fatalf("the text does not contain %q, so the edit would change nothing", e.old)
			}
			current, err := read(strings.Replace(text, e.old, e.with, 1))
			if err != nil {
				checkReported(t, []string{"error: " + err.Error()}, e.want)
				return
			}
			checkReported(t, surface.Breaks(released, current), e.want)
		})
	}
}

func checkReported(t *testing.T, breaks []string, want string) {
	t.Helper()
	if got := strings.Join(breaks, "\n"); !strings.Contains(got, want) || want == "" && got != "" {
		t.Errorf("reported breaks = %q, want them to contain %q (empty means none)", got, want)
	}
}

func TestCommandsDetectsBreakingChanges(t *testing.T) {
	t.Parallel()
	// In a command's Use string, the second word is an argument, and the third is a required flag.
	needs := func(cmd *cobra.Command) (arguments []string, flags []*pflag.Flag) {
		words := strings.Fields(cmd.Use)
		if len(words) > 2 {
			flags = append(flags, cmd.Flags().Lookup(words[2]))
		}
		return words[1:min(len(words), 2)], flags
	}

	read := func(change func(root, get *cobra.Command)) surface.Surface {
		root, get := &cobra.Command{Use: "x"}, &cobra.Command{Use: "get [NAME]", Hidden: true}
		root.AddCommand(get)
		root.PersistentFlags().String("profile", "", "")
		get.Flags().BoolP("watch", "w", false, "")
		get.Flags().MarkHidden("watch")
		change(root, get)
		return surface.Commands(root, needs)
	}

	type command = *cobra.Command
	for name, tc := range map[string]struct {
		change func(root, get command)
		want   string
	}{
		"renamed":            {func(_, get command) { get.Use = "list [NAME]" }, "x get: removed"},
		"renamed with alias": {func(_, get command) { get.Use, get.Aliases = "list [NAME]", []string{"get"} }, ""},
		"hidden flag":        {func(_, get command) { get.ResetFlags() }, "x get --watch: removed"},
		"inherited flag":     {func(root, _ command) { root.ResetFlags() }, "x get --profile: removed"},
		"shorthand": {func(_, get command) { get.ResetFlags(); get.Flags().Bool("watch", false, "") },
			"x get -w: removed"},
		"type": {func(_, get command) { get.ResetFlags(); get.Flags().StringP("watch", "w", "", "") },
			`x get --watch: changed from "bool" to "string"`},
		"argument removed":  {func(_, get command) { get.Use = "get" }, "x get, argument 1: removed"},
		"argument required": {func(_, get command) { get.Use = "get NAME" }, "x get, argument 1: is now required"},
		"flag required":     {func(_, get command) { get.Use += " watch" }, "x get --watch: is now required"},
		"additions": {func(root, get command) {
			get.Flags().Bool("all", false, "")
			root.AddCommand(&cobra.Command{Use: "put NAME"})
		}, ""},
	} {
		t.Run(name, func(t *testing.T) { // not parallel, because cobra has global state
			checkReported(t, surface.Breaks(read(func(_, _ command) {}), read(tc.change)), tc.want)
		})
	}
}

func TestFieldsListsConfigPathsAndTypes(t *testing.T) {
	t.Parallel()
	type item struct {
		Port  int        `yaml:"port,filled" json:"number,omitempty"`
		Addr  netip.Addr `yaml:"addr,filled"`
		Inner []item     `yaml:"inner,filled"`
	}
	type file struct {
		Items  map[string]*item `yaml:"items,filled"`
		Hosts  []string         `yaml:"hosts,one"`
		Line   int              `yaml:",line"`
		Unread bool             `yaml:"-"`
	}

	want := map[string]string{
		"f": "struct", "f.items": "map", "f.items.*": "struct",
		"f.items.*.port": "int", "f.items.*.port, in JSON": "number", "f.items.*.addr": "text: Addr",
		"f.items.*.inner": "slice", "f.items.*.inner[]": "struct",
		"f.hosts": "slice", "f.hosts[]": "string", "f.hosts, as one element": "", "f.hosts, empty": "",
	}

	got := surface.Fields(map[string]reflect.Type{"f": reflect.TypeFor[file]()})
	if diff := cmp.Diff(want, got.Offers); diff != "" {
		t.Errorf("Offers (-want +got):\n%s", diff)
	}
}

func TestMetricsDetectsBreakingChanges(t *testing.T) {
	t.Parallel()
	const source = `package p
import prom "github.com/prometheus/client_golang/prometheus"
const prefix = "x_"
func a() {
	auto.NewCounterVec(prom.CounterOpts{Name: prefix + "requests", Help: "One."}, []string{"route", "code"})
	gauge := func(name string) { prom.NewGaugeFunc(prom.GaugeOpts{Namespace: "x", Subsystem: "raft", Name: name}, f) }
	gauge("term")
	gauge("index")
	histogram("x_seconds", []string{"kind"})
	prom.NewDesc("x_healthy", "", []string{"upstream"}, prom.Labels{"zone": z})
	prom.MustNewConstMetric(d, prom.GaugeValue, 1)
}
func histogram(name string, labels []string) { prom.NewHistogramVec(prom.HistogramOpts{Name: name}, labels) }
`
	checkEdits(t, source, func(text string) (surface.Surface, error) {
		return surface.Metrics(fstest.MapFS{"p/a.go": {Data: []byte(text)}})
	}, map[string]edit{
		"renamed":           {`"requests"`, `"calls"`, "x_requests: removed"},
		"label":             {`"code"`, `"status"`, `x_requests: changed from "counter{code,route}" to "counter{route,status}"`},
		"type":              {"NewCounterVec(prom.CounterOpts", "NewGaugeVec(prom.GaugeOpts", `to "gauge{code,route}"`},
		"by a closure":      {`gauge("index")`, "", "x_raft_index: removed"},
		"by a function":     {`"kind"`, "", `x_seconds: changed from "histogram{kind}"`},
		"collector's type":  {"GaugeValue", "CounterValue", `x_healthy: changed from "gauge{upstream,zone}"`},
		"computed name":     {`gauge("index")`, "gauge(name)", "error: p/a.go:6:49: cannot tell the name"},
		"computed labels":   {`[]string{"kind"}`, "labels()", "cannot tell the labels"},
		"options elsewhere": {`gauge("term")`, `o := prom.GaugeOpts{Name: "y"}`, "cannot tell the type"},
		"help":              {"One.", "Two.", ""},
		"order of labels":   {`"route", "code"`, `"code", "route"`, ""},
		"added":             {`gauge("term")`, `gauge("term"); gauge("more")`, ""},
	})
}

// This test fails if a metric is declared in a way that Metrics does not recognize.
func TestMetricsFindsEveryDocumentedMetric(t *testing.T) {
	t.Parallel()
	found, err := surface.Metrics(os.DirFS("../../.."))
	if err != nil {
		t.Fatal(err)
	}

	page, err := os.ReadFile("../../../docs/metrics.md")
	if err != nil {
		t.Fatal(err)
	}

	cells := strings.Join(regexp.MustCompile("(?m)^\\| `iapmesh_[^|]*").FindAllString(string(page), -1), " ")
	names := regexp.MustCompile(`iapmesh_\w+`).FindAllString(cells, -1)
	if len(names) < 50 {
		t.Fatalf("found %d metrics in metrics.md, want at least 50: check that the pattern still matches its tables",
			len(names))
	}

	for _, name := range names {
		if found.Offers[name] == "" {
			t.Errorf("Metrics does not find the documented metric %s in the source", name)
		}
	}
}

func TestProviderDetectsBreakingSchemaChanges(t *testing.T) {
	t.Parallel()
	const schema = `{"provider_schemas": {"x": {
		"provider": {"block": {"attributes": {"profile": {"type": "string", "optional": true}}}},
		"data_source_schemas": {"nodes": {"block": {"attributes": {"all": {"type": ["list", "string"], "computed": true}}}}},
		"ephemeral_resource_schemas": {"key": {"block": {}}},
		"resource_schemas": {"route": {"block": {"attributes": {"name": {"type": "string", "required": true},
			"upstreams": {"nested_type": {"nesting_mode": "list", "attributes": {"url": {"type": "number"}}}}}}}}}}}`
	checkEdits(t, schema, func(text string) (surface.Surface, error) { return surface.Provider([]byte(text)) },
		map[string]edit{
			"resource":         {`"route"`, `"path"`, "resource route: removed"},
			"ephemeral":        {`"key"`, `"token"`, "ephemeral key: removed"},
			"nested attribute": {`"url"`, `"address"`, "resource route.upstreams.url: removed"},
			"nesting":          {`"nesting_mode": "list"`, `"nesting_mode": "set"`, `changed from "list" to "set"`},
			"type":             {`["list"`, `["set"`, "data nodes.all: changed"},
			"sensitive":        {`"computed"`, `"sensitive": true, "computed"`, "data nodes.all: changed"},
			"now required":     {`"optional"`, `"required"`, "provider.profile: is now required"},
			"now read-only":    {`"optional"`, `"computed"`, "provider.profile, as an argument: removed"},
			"new and required": {`"url"`, `"zone": {"required": true}, "url"`, "upstreams.zone: is now required"},
			"now optional":     {`"required"`, `"optional"`, ""},
			"required in a new attribute": {`"url"`,
				`"tls": {"optional": true, "nested_type": {"attributes": {"ca": {"required": true}}}}, "url"`, ""},
			"no JSON": {"{", "", "error: "},
		})
}

func TestProviderDetectsBreakingChangesInDynamicAttributes(t *testing.T) {
	t.Parallel()
	const (
		frame = `{"provider_schemas": {"x": {"resource_schemas": {"route": {"block": {"attributes": {"allow": %s}}}}}}}`
		typed = `{"optional": true, "nested_type": {"nesting_mode": "list", "attributes": {
			"anyone": {"type": "bool", "optional": true},
			"claims": {"type": ["map", ["list", "string"]], "optional": true},
			"tls": {"optional": true, "nested_type": {"nesting_mode": "single", "attributes": {
				"secret": {"type": "string", "required": true}}}}}}}`
		dynamic = `{"type": "dynamic", "optional": true, "description": "Who. A list of objects with these keys:` +
			"\\n  - `anyone` (Boolean) no sign-in\\n  - `claims` (Map of List of String)\\n  - `tls` (Object)" +
			"\\n  - `tls.secret` (String, required) a name\"}"
	)

	read := func(attribute string) surface.Surface {
		s, err := surface.Provider(fmt.Appendf(nil, frame, attribute))
		if err != nil {
			t.Fatal(err)
		}
		return s
	}

	for name, e := range map[string]struct{ old, with, want string }{
		"the same keys": {"", "", ""},
		"removed key":   {"`anyone`", "`all`", "route.allow.anyone: removed"},
		"deeper key":    {"tls.secret", "tls.name", "route.allow.tls.secret: removed"},
		"type":          {"Map of List of", "Map of", "route.allow.claims: changed"},
		"now required":  {"(Boolean)", "(Boolean, required)", "route.allow.anyone: is now required"},
		"nesting":       {"A list of objects", "An object", `changed from "list" to "single"`},
		"no keys":       {"with these keys", "", "route.allow: changed"},
	} {
		for _, released := range []string{typed, dynamic} {
			got := strings.Join(surface.Breaks(read(released), read(strings.Replace(dynamic, e.old, e.with, 1))), "\n")
			if !strings.Contains(got, e.want) || e.want == "" && got != "" {
				t.Errorf("%s: reported breaks = %q, want them to contain %q (empty means none)", name, got, e.want)
			}
		}
	}

	empty := read(`{"type": "dynamic", "optional": true, "description": "An object without keys."}`)
	object := strings.Replace(dynamic, "A list of objects", "An object", 1)
	for now, breaks := range map[string]bool{
		object: false, dynamic: true, strings.Replace(object, "(Boolean)", "(Boolean, required)", 1): true,
	} {
		if got := surface.Breaks(empty, read(now)); len(got) > 0 != breaks {
			t.Errorf("breaks from an object without keys to %s = %q, want breaking = %v", now, got, breaks)
		}
	}
}

func TestModulesDetectsBreakingChanges(t *testing.T) {
	t.Parallel()
	const text = `variable "short" { default = 1 }
variable "name" {
  validation {
  }
  default = "x"
}
output "url" {
  value = 1
}
`
	checkEdits(t, text, func(text string) (surface.Surface, error) {
		return surface.Modules(fstest.MapFS{"aws/main.tf": {Data: []byte(text)}})
	}, map[string]edit{
		"variable":       {`"name"`, `"title"`, "module aws, variable name: removed"},
		"output":         {`"url"`, `"address"`, "module aws, output url: removed"},
		"default":        {`  default = "x"`, "", "variable name: is now required"},
		"on one line":    {" default = 1 ", "", "variable short: is now required"},
		"added optional": {"output", "variable \"more\" {\n  default = 1\n}\noutput", ""},
	})
}

func TestChartDetectsBreakingValuesChanges(t *testing.T) {
	t.Parallel()
	const schema = `{"definitions": {"strings": {"type": "array", "items": {"type": "string"}}},
		"properties": {"join": {"properties": {"addresses": {"$ref": "#/definitions/strings"}}},
		"role": {"enum": ["a", "b"]}, "replicas": {"type": ["integer", "null"]}}}`
	checkEdits(t, schema, func(text string) (surface.Surface, error) { return surface.Chart([]byte(text)) },
		map[string]edit{
			"renamed":        {`"addresses"`, `"peers"`, "values.join.addresses: removed"},
			"type":           {`"string"`, `"object"`, "values.join.addresses[]: changed"},
			"choice removed": {`, "b"`, "", `values.role = "b": removed`},
			"choice added":   {`"b"`, `"b", "c"`, ""},
			"null added":     {`"array"`, `["array", "null"]`, ""},
			"null removed":   {`["integer", "null"]`, `"integer"`, "values.replicas = null: removed"},
			"unknown $ref":   {"/strings", "/texts", "cannot resolve"},
			"endless $ref":   {`{"type": "string"}`, `{"$ref": "#/definitions/strings"}`, "cannot resolve"},
		})
}

// onePackage is a types.Importer that returns the same package for every path.
type onePackage struct{ *types.Package }

func (p onePackage) Import(string) (*types.Package, error) { return p.Package, nil }

func TestExposedTypesDetectsBreakingChanges(t *testing.T) {
	t.Parallel()
	const (
		public = `package api; import "m/internal/id"; type Server struct{}; func (*Server) Users() map[string][]id.User`
		inner  = `package id
type User struct { Email string; Revision *Revision; secret int }
type Revision uint64
func (r Revision) After(other Revision) Clock
type Clock interface { Now() int }
type Private struct { Name string }`
	)

	check := func(path, text string, imports types.Importer) (*types.Package, error) {
		fset := token.NewFileSet()
		file, err := parser.ParseFile(fset, "a.go", text, 0)
		if err != nil {
			return nil, err
		}
		return (&types.Config{Importer: imports, IgnoreFuncBodies: true}).Check(path, fset, []*ast.File{file}, nil)
	}

	checkEdits(t, inner, func(text string) (surface.Surface, error) {
		id, err := check("m/internal/id", text, nil)
		if err != nil {
			return surface.Surface{}, err
		}
		api, err := check("m/api", public, onePackage{id})
		return surface.ExposedTypes("m", []*types.Package{api}), err
	}, map[string]edit{
		"field":               {"Email", "Mail", "internal/id.User.Email: removed"},
		"method":              {"other Revision", "other int", "internal/id.Revision.After: changed"},
		"underlying type":     {"uint64", "string", `internal/id.Revision: changed from "uint64"`},
		"incomparable":        {"secret int", "secret []int", "internal/id.User, with ==: removed"},
		"method of interface": {"Now() int", "Now() int; Zone()", "internal/id.Clock.Zone: is now required"},
		"parameter's name":    {"other", "that", ""},
		"not exposed":         {"Name", "Title", ""},
	})
}
