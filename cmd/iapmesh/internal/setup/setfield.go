package setup

import (
	"slices"
	"strconv"
	"strings"

	"go.yaml.in/yaml/v4"
)

// setField sets section.key in the text of a valid node.yaml. It edits the text directly, because re-encoding
// the file would move comments and change the layout. The result can be wrong for an unusual layout, so the
// caller must parse it again to verify it.
func setField(text, section, key, value string) string {
	var doc yaml.Node
	if yaml.Unmarshal([]byte(text), &doc) != nil || len(doc.Content) == 0 {
		return text
	}

	root, entry, newline := doc.Content[0], key+": "+strconv.Quote(value), "\n"
	if strings.Contains(text, "\r\n") {
		newline = "\r\n"
	}
	if !strings.HasSuffix(text, "\n") {
		text += newline
	}

	insert := func(at int, more string) string { return text[:at] + more + text[at:] }
	indent := func(n *yaml.Node, more int) string { return strings.Repeat(" ", n.Column-1+more) }

	name, fields := fieldOf(root, section)
	switch _, old := fieldOf(fields, key); {
	case name == nil:
		return text + indent(root, 0) + section + ":" + newline + indent(root, 2) + entry + newline
	case old != nil:
		at, size := offset(text, old.Line, old.Column), len(old.Value)
		if old.Style&(yaml.SingleQuotedStyle|yaml.DoubleQuotedStyle) != 0 {
			size += 2
		}
		return text[:at] + strconv.Quote(value) + text[min(at+size, len(text)):]
	case fields.Style&yaml.FlowStyle != 0:
		if len(fields.Content) > 0 {
			entry += ", "
		}
		return insert(offset(text, fields.Line, fields.Column+1), entry)
	case len(fields.Content) == 0:
		return insert(offset(text, name.Line+1, 1), indent(name, 2)+entry+newline)
	}

	after := name // insert after the last field, unless its value may span several lines
	if last := fields.Content[len(fields.Content)-1]; last.Kind == yaml.ScalarNode {
		after = fields.Content[len(fields.Content)-2]
	}
	return insert(offset(text, after.Line+1, 1), indent(fields.Content[0], 0)+entry+newline)
}

// fieldOf returns the key and value nodes of a mapping's field, or nil if there is no such field.
func fieldOf(mapping *yaml.Node, name string) (key, value *yaml.Node) {
	if mapping == nil || mapping.Kind != yaml.MappingNode {
		return nil, nil
	}
	for pair := range slices.Chunk(mapping.Content, 2) {
		if pair[0].Value == name {
			return pair[0], pair[1]
		}
	}
	return nil, nil
}

// offset returns the byte offset of a 1-based line and column. Columns count characters, not bytes.
func offset(text string, line, column int) int {
	for at, r := range text {
		switch {
		case line == 1 && column == 1:
			return at
		case line == 1:
			column--
		case r == '\n':
			line--
		}
	}
	return len(text)
}
