// Package strictyaml strictly decodes hand-written YAML files into structs. An unknown field is an error that
// includes its line and column.
//
// Files may be untrusted. Their size is limited before parsing, and time and memory use are linear in that
// size. Anchors, aliases and merge keys are rejected, because a few lines of them can expand to gigabytes,
// and they make the effective configuration differ from what a reviewer sees.
//
// Unicode line separators cannot hide a field in a comment. Control characters, tags and directives other
// than %YAML are rejected.
package strictyaml

import (
	"iter"
	"maps"
	"slices"
	"strconv"
	"strings"

	"go.yaml.in/yaml/v4"

	"github.com/iapmesh/iapmesh/internal/fault"
)

// Document is one YAML document in a file. The zero Document is empty.
type Document struct {
	File string
	Line int // the document's first line
	body *yaml.Node
	part part
}

// Parse parses a file of at most limit bytes, and returns its non-empty documents. The file name is used only
// in messages. Use it only for small files, because the documents can take a hundred times the file's size in
// memory.
func Parse(file string, data []byte, limit int) ([]Document, error) {
	var docs []Document
	for d, err := range Documents(file, data, Limits{File: limit, Document: limit}) {
		if err != nil {
			return nil, err
		}
		docs = append(docs, d)
	}
	return docs, nil
}

// Limits holds the size limits for a file, in bytes. Indentation and comment lines do not count toward a
// document's size.
type Limits struct {
	File, Document int
	Documents      int    // maximum number of documents; 0 means unlimited
	Fewer          string // advice for the error about too many documents
}

// Documents is like Parse, but yields one document at a time. It checks all sizes before parsing anything,
// and continues after a document that cannot be parsed. All errors have kind Invalid.
func Documents(file string, data []byte, limits Limits) iter.Seq2[Document, error] {
	return func(yield func(Document, error) bool) {
		text, err := fileText(file, data, limits)
		if err != nil {
			yield(Document{}, fault.Wrap(fault.Invalid, err))
			return
		}

		for p := range parts(file, text) {
			body, err := p.parse()
			switch {
			case err != nil:
				if !yield(Document{}, fault.Wrap(fault.Invalid, err)) {
					return
				}
			case !isNull(body):
				line, _ := place(body)
				if !yield(Document{File: file, Line: line, body: body, part: p}, nil) {
					return
				}
			}
		}
	}
}

// Text returns the value of a top-level scalar field, or "" if there is none.
func (d Document) Text(field string) string {
	_, value := lookUp(d.body, field)
	text, _ := scalar(value)
	return text
}

// Hint returns an error if the document has an invisible or space-like character where YAML needs a plain
// space, and nil otherwise. Such a character may be the cause of any other problem.
func (d Document) Hint() error { return d.part.oddSpace() }

// LineOf returns the line of a field, such as rotate[0].secret_store. If the field is missing, it returns the
// line of its closest existing ancestor, or 0 if there is none.
func (d Document) LineOf(path string) int {
	n, line := d.body, 0
	for name := range strings.SplitSeq(path, ".") {
		name, index, _ := strings.Cut(name, "[")
		key, value := lookUp(n, name)
		if key == nil {
			return line
		}

		n, line = value, key.Line
		if n.Kind == yaml.SequenceNode {
			at, err := strconv.Atoi(strings.TrimSuffix(index, "]"))
			if err != nil || at < 0 || at >= len(n.Content) {
				return line
			}
			n = n.Content[at]
			line, _ = place(n)
		}
	}
	return line
}

// place returns the position at which a node starts. A mapping starts at its first key.
func place(n *yaml.Node) (line, column int) {
	if n.Kind == yaml.MappingNode && len(n.Content) > 0 {
		n = n.Content[0]
	}
	return n.Line, n.Column
}

// pairs iterates over the keys and values of a mapping. It yields nothing for other nodes.
func pairs(n *yaml.Node) iter.Seq2[*yaml.Node, *yaml.Node] {
	return func(yield func(key, value *yaml.Node) bool) {
		if n == nil || n.Kind != yaml.MappingNode {
			return
		}
		for pair := range slices.Chunk(n.Content, 2) {
			if !yield(pair[0], pair[1]) {
				return
			}
		}
	}
}

// lookUp returns the key and value nodes for name in mapping n, or nil, nil if there is no such key.
func lookUp(n *yaml.Node, name string) (key, value *yaml.Node) {
	for key, value := range pairs(n) {
		if key.Value == name {
			return key, value
		}
	}
	return nil, nil
}

// The tags that the parser assigns to scalars.
const (
	nullTag  = "!!null"
	boolTag  = "!!bool"
	intTag   = "!!int"
	floatTag = "!!float"
)

func isNull(n *yaml.Node) bool { return n.Tag == nullTag }

// scalar returns the source text of a string, number or boolean.
func scalar(n *yaml.Node) (string, bool) {
	if n == nil || n.Kind != yaml.ScalarNode || isNull(n) {
		return "", false
	}
	return n.Value, true
}

func integer(n *yaml.Node) (int64, bool) {
	i, err := strconv.ParseInt(strings.ReplaceAll(n.Value, "_", ""), 0, 64)
	return i, n.Tag == intTag && err == nil
}

func float(n *yaml.Node) (float64, bool) {
	if i, ok := integer(n); ok {
		return float64(i), true
	}
	f, err := strconv.ParseFloat(strings.ReplaceAll(n.Value, "_", ""), 64)
	return f, n.Tag == floatTag && err == nil
}

func join(path, key string) string { return strings.TrimPrefix(path+"."+key, ".") }

func sortedKeys[V any](m map[string]V) []string { return slices.Sorted(maps.Keys(m)) }
