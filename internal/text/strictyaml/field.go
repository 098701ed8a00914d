package strictyaml

import (
	"fmt"
	"slices"
	"strings"

	"go.yaml.in/yaml/v4"
)

// Field is a key of a mapping together with its value. Its methods edit the document before it is decoded.
// Their path arguments are dot-separated, and relative to the mapping that contains the field.
type Field struct {
	Key  string
	Path string // path from the document's root, such as rotate[0].key

	file               string
	parent, key, value *yaml.Node
}

// Find returns the fields with one of the given keys in the mappings at path. In the path, "[]" matches every
// element of a list and "*" matches every key, as in tests[].request or users.*. An empty path selects the
// top-level mapping.
func (d Document) Find(path string, keys []string) (found []Field) {
	var visit func(n *yaml.Node, at string, rest []string)
	visit = func(n *yaml.Node, at string, rest []string) {
		if n != nil && n.Kind == yaml.SequenceNode && len(rest) > 0 && rest[0] == "[]" {
			for i, v := range n.Content {
				visit(v, fmt.Sprintf("%s[%d]", at, i), rest[1:])
			}
		}
		for k, v := range pairs(n) {
			switch key := k.Value; {
			case len(rest) == 0 && slices.Contains(keys, key):
				found = append(found, Field{Key: key, Path: join(at, key), file: d.File, parent: n, key: k, value: v})
			case len(rest) > 0 && (rest[0] == key || rest[0] == "*"):
				visit(v, join(at, key), rest[1:])
			}
		}
	}

	visit(d.body, "", strings.Fields(strings.NewReplacer(".", " ", "[]", " []").Replace(path)))
	return found
}

// Text returns the value as written, or "" for a list or a mapping.
func (f Field) Text() string {
	text, _ := scalar(f.value)
	return text
}

// Problem returns a Problem at the field's position.
func (f Field) Problem(format string, args ...any) *Problem {
	line, column := place(f.key)
	return &Problem{f.file, line, column, f.Path + ": " + fmt.Sprintf(format, args...)}
}

// Has reports whether there is a field at the path.
func (f Field) Has(path string) bool {
	n := f.parent
	for key := range strings.SplitSeq(path, ".") {
		if _, n = lookUp(n, key); n == nil {
			return false
		}
	}
	return true
}

// CopyTo adds a field at path with the same value as f.
func (f Field) CopyTo(path string) { f.add(f.parent, path, f.value) }

// Add adds a field with a string value.
func (f Field) Add(path, text string) { f.add(f.parent, path, f.text(text)) }

// Remove deletes the field from its mapping.
func (f Field) Remove() {
	if i := slices.Index(f.parent.Content, f.key); i >= 0 {
		f.parent.Content = slices.Delete(f.parent.Content, i, i+2)
	}
}

// add inserts value at path. A new key goes after f, so that the mapping still starts on the same line.
func (f Field) add(to *yaml.Node, path string, value *yaml.Node) {
	name, rest, nested := strings.Cut(path, ".")
	key, _ := lookUp(to, name)
	if key == nil {
		at := 0
		if to == f.parent {
			at = slices.Index(to.Content, f.key) + 2
		}
		key = f.text(name)
		to.Content = slices.Insert(to.Content, at, key, f.node(yaml.ScalarNode, nullTag, ""))
	}

	below := &to.Content[slices.Index(to.Content, key)+1]
	if !nested {
		*below = value
		return
	}
	if isNull(*below) {
		*below = f.node(yaml.MappingNode, "", "")
	}
	if (*below).Kind == yaml.MappingNode { // Decode refuses anything else
		f.add(*below, rest, value)
	}
}

func (f Field) text(text string) *yaml.Node { return f.node(yaml.ScalarNode, "", text) }

// node returns a new node at the field's position.
func (f Field) node(kind yaml.Kind, tag, value string) *yaml.Node {
	return &yaml.Node{Kind: kind, Tag: tag, Value: value, Line: f.key.Line, Column: f.key.Column}
}
