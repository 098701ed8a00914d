package surface

import (
	"bytes"
	"encoding/json"
	"fmt"
	"io/fs"
	"path"
	"regexp"
	"strings"
)

// block is a block, an attribute or a nested type in the output of `terraform providers schema -json`. See
// https://developer.hashicorp.com/terraform/cli/commands/providers/schema.
type block struct {
	Block       *block           `json:"block"`
	BlockTypes  map[string]block `json:"block_types"`
	Attributes  map[string]block `json:"attributes"`
	NestedType  *block           `json:"nested_type"`
	NestingMode string           `json:"nesting_mode"`
	Type        json.RawMessage  `json:"type"`
	Description string           `json:"description"`

	Required  bool `json:"required"`
	Optional  bool `json:"optional"`
	Computed  bool `json:"computed"`
	Sensitive bool `json:"sensitive"`
	WriteOnly bool `json:"write_only"`
}

// Provider returns the resources, data sources and attributes in the output of `terraform providers schema
// -json`.
func Provider(schema []byte) (Surface, error) {
	var printed struct {
		Providers map[string]struct {
			Provider    block            `json:"provider"`
			Resources   map[string]block `json:"resource_schemas"`
			DataSources map[string]block `json:"data_source_schemas"`
			Ephemeral   map[string]block `json:"ephemeral_resource_schemas"`
		} `json:"provider_schemas"`
	}
	if err := json.Unmarshal(schema, &printed); err != nil {
		return Surface{}, fmt.Errorf("read the schema of the provider: %w", err)
	}

	s := New()
	for _, p := range printed.Providers {
		s.addBlock("provider", p.Provider)
		for kind, blocks := range map[string]map[string]block{
			"resource": p.Resources, "data": p.DataSources, "ephemeral": p.Ephemeral,
		} {
			for name, b := range blocks {
				s.addBlock(kind+" "+name, b)
			}
		}
	}
	return s, nil
}

func (s Surface) addBlock(path string, b block) {
	var compact bytes.Buffer
	_ = json.Compact(&compact, b.Type) // b.Type is either valid JSON or empty
	kind, content := compact.String()+b.NestingMode, b
	switch {
	case b.NestedType != nil:
		kind, content = b.NestedType.NestingMode, *b.NestedType
	case b.Block != nil:
		content = *b.Block
	case kind == `"dynamic"`:
		if nested, ok := describedKeys(b.Description); ok {
			kind, content = nested.NestingMode, nested
		}
	}

	if b.Sensitive { // an output that uses the value must also be marked sensitive
		kind += ", sensitive"
	}
	if b.WriteOnly {
		kind += ", write-only"
	}

	s.Offers[path] = kind
	if b.Required || b.Optional {
		s.Offers[path+", as an argument"] = ""
	}
	if b.Computed {
		s.Offers[path+", as a result"] = ""
	}

	for _, children := range []map[string]block{content.Attributes, content.BlockTypes} {
		for name, child := range children {
			s.addBlock(path+"."+name, child)
			if child.Required {
				s.Requires[path+"."+name] = path
			}
		}
	}
}

// These patterns match the descriptions that the provider's listKeys function generates.
var (
	keysFollow = regexp.MustCompile(`(A list of objects|An object) (?:with these keys:\n|without keys\.)`)
	keyLine    = regexp.MustCompile("(?m)^  - `([a-z0-9_.]+)` \\(([A-Za-z ]+)(, required)?\\)")
)

// describedKeys reconstructs the nested type of a dynamic attribute that validates its own keys. The keys
// appear only in the attribute's description. It returns false for any other dynamic attribute, which is then
// reported as a type change.
func describedKeys(description string) (nested block, ok bool) {
	head := keysFollow.FindStringSubmatch(description)
	if head == nil {
		return block{}, false
	}

	nested = block{NestingMode: "single", Attributes: map[string]block{}}
	if head[1] == "A list of objects" {
		nested.NestingMode = "list"
	}

	objects := map[string]block{"": nested} // keyed by the path prefix of the object's keys
	for _, m := range keyLine.FindAllStringSubmatch(description, -1) {
		key := block{Required: m[3] != "", Optional: m[3] == ""}
		if mode := map[string]string{"Object": "single", "List of Object": "list"}[m[2]]; mode != "" {
			key.NestedType = &block{NestingMode: mode, Attributes: map[string]block{}}
			objects[m[1]+"."] = *key.NestedType
		} else {
			key.Type = json.RawMessage(typeInJSON(m[2]))
		}

		last := strings.LastIndex(m[1], ".") + 1
		if parent, ok := objects[m[1][:last]]; ok {
			parent.Attributes[m[1][last:]] = key
		}
	}
	return nested, true
}

// typeInJSON turns "List of String" into ["list","string"].
func typeInJSON(name string) string {
	if collection, element, ok := strings.Cut(name, " of "); ok {
		return fmt.Sprintf("[%q,%s]", strings.ToLower(collection), typeInJSON(element))
	}
	return fmt.Sprintf("%q", strings.Replace(strings.ToLower(name), "boolean", "bool", 1))
}

// These patterns assume that files are formatted with `terraform fmt`.
var (
	moduleBlock = regexp.MustCompile(`(?ms)^(variable|output) "([^"]+)" \{(?:[^\n]*\}$|.*?^\})`)
	hasDefault  = regexp.MustCompile(`(?m)(^  |" \{ )default +=`)
)

// Modules lists the variables and outputs of the Terraform modules in a directory, without their types.
func Modules(dir fs.FS) (Surface, error) {
	files, err := fs.Glob(dir, "*/*.tf")
	if err != nil {
		return Surface{}, err
	}

	s := New()
	for _, file := range files {
		text, err := fs.ReadFile(dir, file)
		if err != nil {
			return Surface{}, err
		}

		module := "module " + path.Dir(file)
		s.Offers[module] = ""
		for _, m := range moduleBlock.FindAllStringSubmatch(string(text), -1) {
			name := module + ", " + m[1] + " " + m[2]
			s.Offers[name] = ""
			if m[1] == "variable" && !hasDefault.MatchString(m[0]) {
				s.Requires[name] = module
			}
		}
	}
	return s, nil
}
