// Package docs_test checks the documentation against the code: examples must parse and reference tables
// must be complete.
package docs_test

import (
	"encoding/json"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"reflect"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/node"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/policy"
)

func page(t *testing.T, name string) string {
	t.Helper()
	data, err := os.ReadFile(name)
	if err != nil {
		t.Fatal(err)
	}
	return string(data)
}

var yamlBlock = regexp.MustCompile("(?ms)^ *```yaml\n(.*?)^ *```$")

func TestYAMLExamplesInDocsParseAndCompile(t *testing.T) {
	t.Parallel()
	pages, err := filepath.Glob("*.md")
	if err != nil {
		t.Fatal(err)
	}
	providers, err := filepath.Glob("identity-providers/*.md")
	if err != nil {
		t.Fatal(err)
	}

	// Every page may rely on the first document of these two examples, and may add fields to the Settings.
	_, settings, _ := strings.Cut(page(t, "install.md"), "```yaml\n# mesh.yaml\n")
	_, example, _ := strings.Cut(page(t, "configuration.md"), "\n## mesh.yaml\n")
	provider := yamlBlock.FindStringSubmatch(example)[1]
	assumed := []string{strings.Split(settings, "---\n")[0], strings.Split(provider, "---\n")[0]}
	const someNode = "name: a\nregion: b\nroles: [proxy, control, aggregator]\n" +
		"listen: {mesh: '10.0.0.1:7443', proxy: '10.0.0.1:443'}\n"

	found := 0
	for _, name := range append(append(pages, providers...), "../README.md") {
		var docs []resource.Document
		for i, m := range yamlBlock.FindAllStringSubmatch(page(t, name), -1) {
			found++
			at := fmt.Sprintf("%s, example %d", name, i+1)
			text := strings.NewReplacer("# in node.yaml\n", "# node.yaml\n"+someNode,
				"# in Settings\n", assumed[0]).Replace(m[1])
			docs = append(docs, parseExample(t, at, text)...)
		}

		for _, d := range parseExample(t, "what pages assume", strings.Join(assumed, "---\n")) {
			same := func(own resource.Document) bool { return own.Ref() == d.Ref() }
			if !slices.ContainsFunc(docs, same) {
				docs = append(docs, d)
			}
		}
		if _, err := resource.Compile(docs, nil); err != nil { // The examples on one page must compile together.
			t.Errorf("%s: the examples do not compile together: %v", name, err)
		}
	}

	if found < 6 {
		t.Errorf("found %d YAML examples, want at least 6; check that yamlBlock still matches the pages", found)
	}
}

// parseExample validates an example as the file type named in its first line, and returns its resources, if
// any.
func parseExample(t *testing.T, at, text string) (docs []resource.Document) {
	t.Helper()
	var err error
	switch {
	case strings.HasPrefix(text, "# node.yaml\n"):
		var c node.Config
		if c, err = node.ReadConfig(at, strings.NewReader(text)); err == nil {
			err = c.Validate()
		}
	case strings.HasPrefix(text, "# tests.yaml\n"):
		_, err = policy.ParseTests(at, []byte(text))
	default:
		docs, err = resource.Parse(at, []byte(text))
	}
	if err != nil {
		t.Errorf("%s is invalid: %v", at, err)
	}
	return docs
}

func TestEachIdentityProviderPresetHasDocsPage(t *testing.T) {
	t.Parallel()
	for _, preset := range resource.PresetNames() {
		if !strings.Contains(page(t, "identity-providers/"+preset+".md"), "\npreset: "+preset+"\n") {
			t.Errorf("identity-providers/%s.md: no example with the preset", preset)
		}
		if !strings.Contains(page(t, "identity-providers/README.md"), "("+preset+".md)") {
			t.Errorf("identity-providers/README.md: no link to %s.md", preset)
		}
	}
}

func TestEveryNodeYAMLFieldIsDocumented(t *testing.T) {
	t.Parallel()
	rows := firstCells(section(t, page(t, "configuration.md"), "## node.yaml"))
	for _, field := range yamlPaths(reflect.TypeFor[node.Config](), "") {
		if !rows[field] {
			t.Errorf("configuration.md, node.yaml: no row for %s", field)
		}
	}

	rows = firstCells(section(t, page(t, "configuration.md"), "### Credentials"))
	for f := range reflect.TypeFor[node.Credential]().Fields() {
		if key, _, _ := strings.Cut(f.Tag.Get("yaml"), ","); key != "" && key != "-" && !rows[key] {
			t.Errorf("configuration.md, Credentials: no row for %s", key)
		}
	}
}

func TestEveryFieldOfEachResourceKindIsDocumented(t *testing.T) {
	t.Parallel()
	text := page(t, "configuration.md")
	specs := map[string]reflect.Type{
		"IdentityProvider": reflect.TypeFor[resource.IdentityProvider](),
		"Policy":           reflect.TypeFor[resource.Policy](),
		"Route":            reflect.TypeFor[resource.Route](), "Schedule": reflect.TypeFor[resource.Schedule](),
		"Service": reflect.TypeFor[resource.Service](), "Settings": reflect.TypeFor[resource.Settings](),
		"Zone": reflect.TypeFor[resource.Zone](), "TemporaryGroup": reflect.TypeFor[resource.TemporaryGroup](),
		"DeviceAuthority": reflect.TypeFor[resource.DeviceAuthority](),
	}
	if got := slices.Sorted(maps.Keys(specs)); !slices.Equal(got, resource.Kinds()) {
		t.Fatalf("this test covers the kinds %v, want all kinds of the mesh: %v", got, resource.Kinds())
	}

	for kind, spec := range specs {
		rows := firstCells(section(t, text, "### "+kind))
		for _, field := range yamlPaths(spec, "") {
			if !rows[field] {
				t.Errorf("configuration.md, %s: no row for %s", kind, field)
			}
		}
	}
}

func TestEveryAccessRuleKeyIsDocumented(t *testing.T) {
	t.Parallel()
	var item policy.Item
	fill(reflect.ValueOf(&item).Elem())
	body, err := json.Marshal(item)
	if err != nil {
		t.Fatal(err)
	}

	var keys map[string]any
	if err := json.Unmarshal(body, &keys); err != nil {
		t.Fatal(err)
	}

	text := section(t, page(t, "configuration.md"), "#### Access rules: allow and deny")
	names := slices.Collect(maps.Keys(keys))
	if len(keys) < 13 {
		t.Fatalf("a fully populated policy.Item has the keys %v, want at least 13", names)
	}

	for _, key := range names {
		if !strings.Contains(text, "`"+key+"`") {
			t.Errorf("configuration.md, access rules: the key %s is not documented", key)
		}
	}
}

var fence = regexp.MustCompile("(?ms)^ *```.*?^ *```$") // matches code blocks, whose comments would otherwise look like headings

// section returns the text from a heading up to the next heading of the same or a higher level.
func section(t *testing.T, text, heading string) string {
	t.Helper()
	_, rest, ok := strings.Cut(fence.ReplaceAllString(text, ""), "\n"+heading+"\n")
	if !ok {
		t.Fatalf("the page has no heading %q", heading)
	}

	rank := strings.Count(strings.Fields(heading)[0], "#")
	end := regexp.MustCompile(fmt.Sprintf(`(?m)^#{1,%d} `, rank)).FindStringIndex(rest)
	if end == nil {
		return rest
	}
	return rest[:end[0]]
}

var code = regexp.MustCompile("`([^`]+)`")

// firstCells returns the code spans in the first column of the Markdown tables in text.
func firstCells(text string) map[string]bool {
	out := map[string]bool{}
	for line := range strings.Lines(text) {
		if cells := strings.Split(line, "|"); len(cells) > 2 {
			for _, m := range code.FindAllStringSubmatch(cells[1], -1) {
				out[m[1]] = true
			}
		}
	}
	return out
}

// yamlPaths returns the paths of the fields that YAML can set in a struct, such as "listen.mesh" and
// "upstreams[].url", including the lists that contain them.
func yamlPaths(t reflect.Type, at string) []string {
	switch {
	case t.Kind() == reflect.Slice && t.Elem().Kind() == reflect.Struct &&
		t.Elem() != reflect.TypeFor[policy.Item]():
		return append([]string{at}, yamlPaths(t.Elem(), at+"[]")...)
	case t.Kind() != reflect.Struct, t == reflect.TypeFor[node.Credential](): // Credential's keys have their own table.
		return []string{at}
	}

	var out []string
	for f := range t.Fields() {
		name, _, _ := strings.Cut(f.Tag.Get("yaml"), ",")
		if name != "" && name != "-" {
			out = append(out, yamlPaths(f.Type, strings.TrimPrefix(at+"."+name, "."))...)
		}
	}
	return out
}

// fill sets every field of a struct to a non-zero value.
func fill(v reflect.Value) {
	switch {
	case v.Type() == reflect.TypeFor[time.Time]():
		v.Set(reflect.ValueOf(time.Unix(1e9, 0)))
	case v.Kind() == reflect.Struct:
		for i := range v.NumField() {
			fill(v.Field(i))
		}
	case v.Kind() == reflect.Pointer:
		v.Set(reflect.New(v.Type().Elem()))
		fill(v.Elem())
	case v.Kind() == reflect.Slice:
		v.Set(reflect.MakeSlice(v.Type(), 1, 1))
		fill(v.Index(0))
	case v.Kind() == reflect.String:
		v.SetString("x")
	case v.Kind() == reflect.Bool:
		v.SetBool(true)
	case v.CanInt():
		v.SetInt(int64(time.Second))
	}
}
