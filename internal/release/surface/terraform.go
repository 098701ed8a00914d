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

// block is a block, an attribute or a nested type in what `terraform providers schema -json` prints. See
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

// Provider lists the resources, data sources and attributes in what `terraform providers schema -json` prints.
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
	_ = json.Compact(&compact, b.Type) // it was parsed before, or is empty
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
	if b.Sensitive { // an output with it fails unless it is sensitive, too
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

// These rely on listKeys of the provider.
var (
	keysFollow = regexp.MustCompile(`(A list of objects|An object) (?:with these keys:\n|without keys\.)`)
	keyLine    = regexp.MustCompile("(?m)^  - `([a-z0-9_.]+)` \\(([A-Za-z ]+)(, required)?\\)")
)

// describedKeys reads a dynamic attribute that checks its keys by itself as the nested type that it stands
// for. Only its description has them. Any other dynamic attribute is a change of type.
func describedKeys(description string) (nested block, ok bool) {
	head := keysFollow.FindStringSubmatch(description)
	if head == nil {
		return block{}, false
	}
	nested = block{NestingMode: "single", Attributes: map[string]block{}}
	if head[1] == "A list of objects" {
		nested.NestingMode = "list"
	}
	objects := map[string]block{"": nested} // by what the names of their keys begin with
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

// These rely on the layout of `terraform fmt`.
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
