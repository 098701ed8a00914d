// Package strictyaml reads the YAML files that people write, into structs and strictly: an unknown field is
// an error, with its line and column.
//
// Files may come from strangers. Their size and depth are bounded before the recursive parser sees them.
// Anchors, aliases and merge keys are refused: a few lines of them can stand for gigabytes, and what a
// reviewer reads is then not what applies.
package strictyaml

import (
	"bytes"
	"maps"
	"slices"
	"strconv"
	"strings"
	"unicode/utf8"

	"github.com/goccy/go-yaml"
	"github.com/goccy/go-yaml/ast"
	"github.com/goccy/go-yaml/parser"

	"github.com/iapmesh/iapmesh/internal/fault"
)

// Document is one document of a file. The zero Document is empty.
type Document struct {
	File string
	Line int // where it begins
	body ast.Node
}

// maxDepth bounds how deeply a file may nest: the parser recurses, and a stack overflow cannot be recovered.
const maxDepth = 64

// Parse reads a file of at most limit bytes, and returns the documents that are not empty. Its name is only
// for messages.
func Parse(file string, data []byte, limit int) ([]Document, error) {
	if len(data) > limit {
		return nil, fault.New(fault.Invalid, "%s: it has %d bytes, %d are allowed", file, len(data), limit)
	}
	if !utf8.Valid(data) {
		return nil, fault.New(fault.Invalid, "%s: not UTF-8", file)
	}
	if d := depth(data); d > maxDepth {
		return nil, fault.New(fault.Invalid, "%s: it is nested %d levels deep, %d are allowed", file, d, maxDepth)
	}
	tree, err := parser.ParseBytes(data, 0)
	if err != nil {
		return nil, fault.New(fault.Invalid, "%s: %s", file, yaml.FormatError(err, false, true))
	}
	var docs []Document
	for _, d := range tree.Docs {
		if d.Body == nil || d.Body.Type() == ast.NullType || d.Body.Type() == ast.CommentType {
			continue
		}
		v := &noAliases{}
		if ast.Walk(v, d.Body); v.found != nil {
			line, column := place(v.found)
			return nil, fault.New(fault.Invalid,
				"%s:%d:%d: anchors, aliases and merge keys are not allowed: repeat the values instead", file, line,
				column)
		}
		line, _ := place(d.Body)
		docs = append(docs, Document{File: file, Line: line, body: d.Body})
	}
	return docs, nil
}

// Text returns the text of a field of the document; empty if there is none.
func (d Document) Text(field string) string {
	pairs, _ := mapping(d.body)
	for _, p := range pairs {
		if keyOf(p) == field {
			text, _ := scalar(p.Value)
			return text
		}
	}
	return ""
}

// LineOf returns the line of a field such as rotate[0].secret_store, or of the nearest one above it that
// the document has; 0 if it has none.
func (d Document) LineOf(path string) int {
	n, line := d.body, 0
	for part := range strings.SplitSeq(path, ".") {
		part, index, _ := strings.Cut(part, "[")
		pairs, _ := mapping(n)
		i := slices.IndexFunc(pairs, func(p *ast.MappingValueNode) bool { return keyOf(p) == part })
		if i < 0 {
			return line
		}
		line, _ = place(pairs[i].Key)
		n = pairs[i].Value
		if list, ok := n.(*ast.SequenceNode); ok {
			at, err := strconv.Atoi(strings.TrimSuffix(index, "]"))
			if err != nil || at >= len(list.Values) {
				return line
			}
			n = list.Values[at]
			line, _ = place(n)
		}
	}
	return line
}

// depth estimates, without recursion and in one pass, how deeply a file nests before a recursive parser sees
// it: by brackets (those of text, too), by indentation, and by indicators that follow each other, as in "- -
// - x" or "!a !b x".
func depth(data []byte) int {
	deepest, flow, run := 0, 0, 0
	var indents []int // of the lines that the current one lies in
	for line := range bytes.Lines(data) {
		text := bytes.TrimLeft(line, " ")
		if first := bytes.TrimSpace(text); len(first) > 0 && first[0] != '#' {
			indent := len(line) - len(text)
			for len(indents) > 0 && indents[len(indents)-1] >= indent {
				indents = indents[:len(indents)-1]
			}
			indents = append(indents, indent)
		}
		for word := range bytes.FieldsSeq(text) {
			if word[0] == '!' || word[0] == '&' || (len(word) == 1 && (word[0] == '-' || word[0] == '?')) {
				run++
			} else {
				run = 0
			}
			deepest = max(deepest, run)
		}
		for _, b := range text {
			switch b {
			case '[', '{', '(':
				flow++
			case ']', '}', ')':
				flow = max(0, flow-1)
			}
			deepest = max(deepest, flow)
		}
		deepest = max(deepest, len(indents))
	}
	return deepest
}

type noAliases struct{ found ast.Node }

// Visit implements ast.Visitor.
func (v *noAliases) Visit(n ast.Node) ast.Visitor {
	switch n.Type() {
	case ast.AnchorType, ast.AliasType, ast.MergeKeyType:
		if v.found == nil {
			v.found = n
		}
		return nil
	}
	return v
}

// place is where a node begins. A mapping's own token is its first colon.
func place(n ast.Node) (line, column int) {
	if pairs, ok := mapping(n); ok && len(pairs) > 0 {
		n = pairs[0].Key
	}
	if n == nil || n.GetToken() == nil || n.GetToken().Position == nil {
		return 0, 0
	}
	return n.GetToken().Position.Line, n.GetToken().Position.Column
}

func mapping(n ast.Node) ([]*ast.MappingValueNode, bool) {
	switch n := n.(type) {
	case *ast.MappingNode:
		return n.Values, true
	case *ast.MappingValueNode:
		return []*ast.MappingValueNode{n}, true
	}
	return nil, false
}

func keyOf(p *ast.MappingValueNode) string {
	text, _ := scalar(p.Key)
	return text
}

// scalar returns a text, a number or a truth value as it was written.
func scalar(n ast.Node) (string, bool) {
	switch n := n.(type) {
	case *ast.StringNode:
		return n.Value, true
	case *ast.LiteralNode:
		return n.Value.Value, true
	case *ast.IntegerNode, *ast.FloatNode, *ast.BoolNode:
		return n.GetToken().Value, true
	}
	return "", false
}

func integer(n ast.Node) (int64, bool) {
	i, ok := n.(*ast.IntegerNode)
	if !ok {
		return 0, false
	}
	switch v := i.Value.(type) {
	case int64:
		return v, true
	case uint64:
		return int64(v), v < 1<<63
	}
	return 0, false
}

func join(path, key string) string { return strings.TrimPrefix(path+"."+key, ".") }

func sortedKeys[V any](m map[string]V) []string { return slices.Sorted(maps.Keys(m)) }

// FromJSON turns JSON into YAML; the order of fields stays.
func FromJSON(data []byte) ([]byte, error) {
	if len(data) == 0 {
		return nil, nil
	}
	var v any
	if err := yaml.UnmarshalWithOptions(data, &v, yaml.UseOrderedMap()); err != nil {
		return nil, fault.New(fault.Internal, "write YAML: %w", err)
	}
	out, err := yaml.MarshalWithOptions(v, yaml.UseLiteralStyleIfMultiline(true), yaml.IndentSequence(true))
	if err != nil {
		return nil, fault.New(fault.Internal, "write YAML: %w", err)
	}
	return out, nil
}
