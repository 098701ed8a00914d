package docs_test

import (
	"encoding/json"
	"io/fs"
	"maps"
	"os"
	"os/exec"
	"path"
	"path/filepath"
	"reflect"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/node"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/previous"
)

// The examples cover only some fields, so this test reads the reference tables.
func TestPreviousReleaseFieldsExist(t *testing.T) {
	t.Parallel()
	reference := page(t, previous.Source(t)+"/docs/configuration.md")
	types := map[string]reflect.Type{"## node.yaml": reflect.TypeFor[node.Config]()}
	for _, kind := range resource.Kinds() {
		types["### "+kind] = reflect.TypeOf(must.Get(resource.NewSpec(kind)))
	}

	was, is := previous.Names{}, previous.Names{}
	for heading, fields := range types {
		_, of, _ := strings.Cut(heading, " ")
		if !strings.Contains(reference, "\n"+heading+"\n") {
			continue // a new kind
		}

		table, _, _ := strings.Cut(section(t, reference, heading), "\n#") // without the subsections
		for field := range firstCells(table) {
			was[previous.Name{Of: of, Item: strings.ReplaceAll(field, "[]", "")}] = false
		}
		for _, field := range keysBelow(fields, "") {
			is[previous.Name{Of: of, Item: strings.TrimPrefix(field, ".")}] = false
		}
	}

	checkStillOffered(t, was, is, 200)
}

func checkStillOffered(t *testing.T, was, is previous.Names, atLeast int) {
	t.Helper()
	if len(was) < atLeast {
		t.Errorf("found %d names in the release, want at least %d: do the patterns still match?", len(was), atLeast)
	}
	previous.Check(t, previous.Breaks(was, is))
}

func TestPreviousReleaseAlertsAndDashboardFindTheirMetrics(t *testing.T) {
	t.Parallel()
	source, defined := previous.Source(t), metricNames(t)
	histogramSuffix := regexp.MustCompile(`_(bucket|sum|count)$`)

	was, is := previous.Names{}, previous.Names{}
	for _, file := range []string{"deploy/prometheus/alerts.yaml", "deploy/grafana/iapmesh.json"} {
		for _, metric := range metricMention.FindAllString(page(t, source+"/"+file), -1) {
			name := previous.Name{Of: metric, Item: "the metric"}
			was[name] = false
			if defined[metric] || defined[histogramSuffix.ReplaceAllString(metric, "")] {
				is[name] = false
			}
		}
	}

	checkStillOffered(t, was, is, 30)
}

// Other tests and `make check-provider` keep each of these files in step with the code.
func TestPreviousReleaseNamesAreStillOffered(t *testing.T) {
	t.Parallel()
	released := os.DirFS(previous.Source(t))

	for name, c := range map[string]struct {
		files   string
		read    func(file, text string) previous.Names
		atLeast int
	}{
		"metrics and labels": {"docs/metrics.md", documentedMetrics, 100},
		"Terraform modules":  {"deploy/terraform/modules/*/*.tf", moduleInterface, 100},
		"Terraform provider": {"cmd/terraform-provider-iapmesh/docs/*/*.md", providerAttributes, 200},
		"Helm chart":         {"deploy/helm/iapmesh/values.schema.json", chartValues, 50},
		"Ingress controller": {"cmd/iapmesh-ingress/options.go", ingressFlags, 10},
	} {
		namesIn := func(source fs.FS) previous.Names {
			names := previous.Names{}
			for _, file := range must.Get(fs.Glob(source, c.files)) {
				maps.Copy(names, c.read(file, string(must.Get(fs.ReadFile(source, file)))))
			}
			return names
		}

		t.Run(name, func(t *testing.T) { checkStillOffered(t, namesIn(released), namesIn(os.DirFS("..")), c.atLeast) })
	}
}

var metricRow = regexp.MustCompile("`(iapmesh_[a-z0-9_]+)`(?: \\{([^}]+)\\})?")

func documentedMetrics(_, text string) previous.Names {
	names := previous.Names{}
	for line := range strings.Lines(text) {
		row, isRow := strings.CutPrefix(line, "|")
		if !isRow {
			continue
		}

		first, _, _ := strings.Cut(row, "|")
		for _, m := range metricRow.FindAllStringSubmatch(first, -1) {
			names[previous.Name{Of: m[1], Item: "the metric"}] = false
			for _, label := range strings.Fields(strings.ReplaceAll(m[2], ",", " ")) {
				names[previous.Name{Of: m[1], Item: "label " + label}] = false
			}
		}
	}
	return names
}

// These patterns assume that files are formatted with `terraform fmt`.
var (
	moduleBlock = regexp.MustCompile(`(?ms)^(variable|output) "([^"]+)" \{(?:[^\n]*\}$|.*?^\})`)
	hasDefault  = regexp.MustCompile(`(?m)(^  |" \{ )default +=`)
)

func moduleInterface(file, text string) previous.Names {
	names := previous.Names{}
	for _, m := range moduleBlock.FindAllStringSubmatch(text, -1) {
		name := previous.Name{Of: "module " + path.Base(path.Dir(file)), Item: m[1] + " " + m[2]}
		names[name] = m[1] == "variable" && !hasDefault.MatchString(m[0])
	}
	return names
}

var attributeLine = regexp.MustCompile("^(  )?- `([a-z0-9_.]+)` \\(([^)]+)\\)")

// providerAttributes reads the schema on a generated page. The keys of a dynamic attribute are indented.
func providerAttributes(file, text string) previous.Names {
	_, schema, _ := strings.Cut(text, "\n## Schema\n")
	of := path.Base(path.Dir(file)) + " iapmesh_" + strings.TrimSuffix(path.Base(file), ".md")

	names := previous.Names{}
	var heading, attribute string
	for line := range strings.Lines(schema) {
		switch m := attributeLine.FindStringSubmatch(line); {
		case strings.HasPrefix(line, "#"):
			heading = strings.TrimSpace(line)
		case m != nil && m[1] == "":
			attribute = m[2]
			names[previous.Name{Of: of, Item: attribute}] = heading == "### Required"
		case m != nil:
			parent, key := path.Split(strings.ReplaceAll(attribute+"."+m[2], ".", "/"))
			names[previous.Name{Of: of + " " + path.Clean(parent), Item: key}] = strings.HasSuffix(m[3], "required")
		}
	}
	return names
}

// valuesSchema is the part of JSON Schema in which the chart names its values.
type valuesSchema struct {
	Ref                     string `json:"$ref"`
	Definitions, Properties map[string]valuesSchema
	Items                   *valuesSchema
	Enum                    []json.RawMessage
}

func chartValues(_, text string) previous.Names {
	var root valuesSchema
	if err := json.Unmarshal([]byte(text), &root); err != nil {
		return nil // the caller reports the missing names
	}

	names := previous.Names{}
	var add func(at string, value valuesSchema)
	add = func(at string, value valuesSchema) {
		if definition, ok := strings.CutPrefix(value.Ref, "#/definitions/"); ok {
			value = root.Definitions[definition]
		}

		names[previous.Name{Of: "chart", Item: at}] = false
		for _, choice := range value.Enum {
			names[previous.Name{Of: "chart", Item: at + " = " + string(choice)}] = false
		}
		for name, property := range value.Properties {
			add(at+"."+name, property)
		}
		if value.Items != nil {
			add(at+"[]", *value.Items)
		}
	}

	add("values", root)
	return names
}

var flagDeclaration = regexp.MustCompile(`VarP?\([^,]+, "([a-z-]+)".*`)

// ingressFlags reads the source, which avoids compiling the Kubernetes libraries twice.
func ingressFlags(_, text string) previous.Names {
	names := previous.Names{}
	for _, m := range flagDeclaration.FindAllStringSubmatch(text, -1) {
		names[previous.Name{Of: "iapmesh-ingress", Item: "--" + m[1]}] = strings.Contains(m[0], "(required)")
	}
	return names
}

func TestPreviousReleaseGoExampleCompiles(t *testing.T) {
	t.Parallel()
	files := must.Get(filepath.Glob(previous.Source(t) + "/docs/examples/go/*.go"))

	// The go command resolves the imports of these files in the current module.
	output(t, "..", slices.Concat([]string{"go", "build", "-o", os.DevNull}, files)...)
}

// client is the only package that the manual offers, apart from the generated API, which buf checks.
func TestPreviousReleaseClientPackageIsCompatible(t *testing.T) {
	t.Parallel()
	const client = "github.com/iapmesh/iapmesh/client"
	released := filepath.Join(t.TempDir(), "client.api")
	output(t, previous.Source(t), "apidiff", "-w", released, client)

	var breaks []string
	for line := range strings.Lines(output(t, "..", "apidiff", "-incompatible", released, client)) {
		breaks = append(breaks, "client: "+strings.Trim(line, "- \n"))
	}
	previous.Check(t, breaks)
}

// output runs a program that must succeed, and returns its standard output.
func output(t *testing.T, dir string, args ...string) string {
	t.Helper()
	cmd := exec.CommandContext(t.Context(), args[0], args[1:]...)
	cmd.Dir, cmd.Stderr = dir, t.Output()

	out, err := cmd.Output()
	if err != nil {
		t.Fatalf("%s: %v", strings.Join(args, " "), err)
	}
	return string(out)
}
