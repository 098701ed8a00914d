package main

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/hashicorp/terraform-plugin-framework/diag"
	"github.com/hashicorp/terraform-plugin-go/tftypes"

	"github.com/iapmesh/iapmesh/node/resource"
)

// hclOf converts JSON to a value as Terraform does for a literal. The string "?" is an unknown value.
func hclOf(t *testing.T, text string) tftypes.Value {
	t.Helper()
	var convert func(v any) tftypes.Value
	convert = func(v any) tftypes.Value {
		switch v := v.(type) {
		case map[string]any:
			fields := map[string]tftypes.Value{}
			for name, field := range v {
				fields[name] = convert(field)
			}
			return objectOf(fields)
		case []any:
			items, types := []tftypes.Value{}, []tftypes.Type{}
			for i, item := range v {
				items = append(items, convert(item))
				types = append(types, items[i].Type())
			}
			return tftypes.NewValue(tftypes.Tuple{ElementTypes: types}, items)
		case string:
			if v == "?" {
				return tftypes.NewValue(tftypes.DynamicPseudoType, tftypes.UnknownValue)
			}
			return tftypes.NewValue(tftypes.String, v)
		case bool:
			return tftypes.NewValue(tftypes.Bool, v)
		case float64:
			return tftypes.NewValue(tftypes.Number, v)
		}
		return tftypes.NewValue(tftypes.DynamicPseudoType, nil)
	}

	var v any
	if err := json.Unmarshal([]byte(text), &v); err != nil {
		t.Fatal(err)
	}
	return convert(v)
}

func TestReadInputValidatesDocumentsAndFiles(t *testing.T) {
	t.Parallel()
	const zone = `{"kind": "Zone", "name": "a"}`
	many := make([]string, resource.MaxResources)
	for i := range many {
		many[i] = fmt.Sprintf("{kind: Zone, name: z%d}", i)
	}

	kinds := newKindSchemas()
	for name, tc := range map[string]struct{ documents, files, want string }{
		"nested lists and maps": {documents: `{"x": [[` + zone + `], null], "y": {"kind": "Service", "name": "b"}}`,
			want: "[Service/b Zone/a] complete"},
		"an empty list":    {documents: `[]`, want: "[] complete"},
		"an unknown field": {documents: `[{"kind": "Zone", "name": "a", "parents": ["?"]}]`, want: "[Zone/a] complete"},
		"an unknown name":  {documents: `[{"kind": "Zone", "name": "?"}]`, want: "[] incomplete"},
		"an unknown kind":  {documents: `[{"kind": "?", "name": "a"}]`, want: "[] incomplete"},
		"an unknown file":  {documents: zone, files: `{"a.yaml": "?"}`, want: "[Zone/a] incomplete"},

		"no arguments":     {want: "has no documents"},
		"no files":         {files: `{}`, want: "has no documents"},
		"only empty files": {files: `{"a.yaml": "# nothing"}`, want: "has no documents"},
		"no kind":          {documents: `[{"name": "a"}]`, want: "documents[0]: kind is missing"},
		"a wrong kind":     {documents: `[{"kind": "Rout", "name": "a"}]`, want: `"Route"`},
		"a misspelled key": {documents: `[{"kind": "Route", "name": "a", "hosts": "?", "allow": [{"method": "?"}]}]`,
			want: `documents[0].allow[0]: unknown key "method"`},
		"YAML in documents": {documents: `["kind: Zone"]`, want: "YAML text belongs in files"},
		"a path in files":   {files: `{"a": "mesh.yaml"}`, want: "use the file function"},
		"a typo in a file":  {files: `{"a.yaml": "kind: Zone\nname: a\nparent: b"}`, want: "a.yaml:3"},
		"a duplicate": {documents: "[" + zone + "]", files: `{"a.yaml": "{kind: Zone, name: a}"}`,
			want: "a.yaml:1: duplicate Zone/a: the other one is at documents[0]"},
		"a secret":           {documents: `[{"kind": "Secret", "name": "a", "value": "s3cret"}]`, want: "iapmesh_secret"},
		"a secret in a file": {files: `{"a.yaml": "{kind: Secret, name: a, value: s3cret}"}`, want: "iapmesh_secret"},
		"a key":              {documents: `[{"kind": "Key", "name": "a"}]`, want: "iapmesh_provisioning_key"},
		"too many": {documents: zone, files: fmt.Sprintf(`{"a.yaml": %q}`, strings.Join(many, "\n---\n")),
			want: "too many resources (5001"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			var diags diag.Diagnostics
			in := readInput(kinds, hclOf(t, fmt.Sprintf(`{"documents": %s, "files": %s}`, cmp.Or(tc.documents, "null"),
				cmp.Or(tc.files, "null"))), &diags)

			got := fmt.Sprint(in.refs(), map[bool]string{false: " complete", true: " incomplete"}[in.incomplete])
			if diags.HasError() {
				got = diags[0].Summary() + ": " + diags[0].Detail()
			}
			if !strings.Contains(got, tc.want) || strings.Contains(got, "s3cret") {
				t.Errorf("readInput result = %.500q, want it to contain %q and no secret", got, tc.want)
			}
		})
	}
}

func storedDocument(t *testing.T, text, source string) resource.Document {
	t.Helper()
	docs, err := resource.Parse("test", []byte(text))
	if err != nil {
		t.Fatal(err)
	}
	docs[0].Source = source
	return docs[0]
}

func TestConfigRefreshKeepsUserFormatting(t *testing.T) {
	t.Parallel()
	const (
		written = `{"kind": "Route", "name": "a", "hosts": ["a.example.com"], "answer": {"status": "200"},
			"timeout": "60s", "api": false, "zone": null, "title": %q}`
		inMesh = `{kind: Route, name: a, hosts: [a.example.com], answer: {status: 200}, timeout: 1m, title: "%s"}`
	)
	for name, tc := range map[string]struct {
		title, want string
		same        bool
	}{
		"unchanged":             {"Caf\u00e9", "Caf\u00e9", true},
		"not normalized":        {"Cafe\u0301", "Caf\u00e9", true},
		"another field changed": {"Bar", "Bar", false},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			got, same, err := newKindSchemas().refresh(storedDocument(t, fmt.Sprintf(inMesh, tc.title), ""),
				hclOf(t, fmt.Sprintf(written, "Caf\u00e9")))
			if want := hclOf(t, fmt.Sprintf(written, tc.want)); err != nil || same != tc.same || !got.Equal(want) {
				t.Errorf("refresh = %v, same = %t, error %v; want %v, same = %t", got, same, err, want, tc.same)
			}
		})
	}
}

func TestConfigDeletesOnlyResourcesItOwns(t *testing.T) {
	t.Parallel()
	const own = "main/AAAAAAAAAAA"
	for name, tc := range map[string]struct {
		stateOwner, meshOwner, source string
		deletes                       bool
	}{
		"its own":                        {own, own, "mesh.yaml:1", true},
		"its own, under a new name":      {own, "other/AAAAAAAAAAA", terraformSource, true},
		"another state's with that name": {own, "main/BBBBBBBBBBB", terraformSource, false},
		"a single resource's":            {own, "BBBBBBBBBBBBBBBBBBBBBBBBBB", terraformSource, false},
		"after a restore":                {own, "", terraformSource, true},
		"created again from a file":      {own, "", "mesh.yaml:1", false},
		"imported by name":               {"", own, terraformSource, true},
		"imported, but not claimed":      {"", "", terraformSource, false},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			doc := storedDocument(t, "{kind: Zone, name: a}", tc.source)
			now := &stored{docs: []resource.Document{doc}, hashes: map[string][]byte{"Zone/a": doc.Hash[:]},
				owners: map[string]string{"Zone/a": tc.meshOwner}}
			c := configChange{kinds: newKindSchemas(), input: new(configInput), destroys: true,
				prior: configState{name: "main", owner: configOwner(tc.stateOwner),
					resources: map[resource.Ref]tftypes.Value{doc.Ref(): hclOf(t, `{"kind": "Zone", "name": "a"}`)}}}

			req, err := c.request(t.Context(), nil, now)
			if err != nil {
				t.Fatal(err)
			}
			_, released := req.released[doc.Ref()]
			if got := slices.Contains(req.Delete, "Zone/a"); got != tc.deletes || released == tc.deletes {
				t.Errorf("deletes = %t, releases with a warning = %t; want deletes = %t, and a release otherwise",
					got, released, tc.deletes)
			}
		})
	}
}

func TestConfigWarnsOfValuesWithoutEffect(t *testing.T) {
	t.Parallel()
	const route = `{"kind": "Route", "name": "%s", "hosts": ["a.example.com"], ` +
		`"upstreams": [{"url": "http://a"}], "timeout": "0s"}`
	config := hclOf(t, fmt.Sprintf(`{"documents": [%s], "files": {"b.yaml": %q}}`, fmt.Sprintf(route, "a"),
		fmt.Sprintf(route, "b")))

	var diags diag.Diagnostics
	readInput(newKindSchemas(), config, &diags).checkDocuments(&diags)
	if len(diags) != 1 || diags.HasError() || strings.Count(diags[0].Detail(), "Route/") != 2 {
		t.Errorf("diagnostics = %v, want one warning about both routes", diags)
	}
}

func TestConfigCommitReportsInterruption(t *testing.T) {
	t.Parallel()
	m := &mesh{unknown: true}
	m.plan.mesh = m
	r := &configResource{inMesh: inMesh{m}}
	ctx, cancel := context.WithCancel(t.Context())
	cancel()

	var diags diag.Diagnostics
	r.commit(ctx, configChange{name: "main", input: new(configInput)}, &diags)

	if errs := diags.Errors(); len(errs) != 1 || !strings.Contains(errs[0].Detail(), "was interrupted") {
		t.Errorf("diagnostics = %v, want one error that says \"was interrupted\"", diags)
	}
}
