// Package kubeconfig adds clusters to a user's kubeconfig.
//
// It changes only entries that it could have written, and preserves all other entries with their comments.
// The file is replaced atomically. Errors never include values from the file, which may be secrets.
//
// The caller in cmd/iapmesh defines the entries.
package kubeconfig

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"slices"
	"strconv"

	"go.yaml.in/yaml/v4"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/lazy"
	"github.com/iapmesh/iapmesh/internal/text/usertext"
)

// PluginFlag marks the user entries that Merge may change. It appears in the arguments of their credential
// plugin.
const PluginFlag = "--exec-credential"

// Merge adds the clusters, users and contexts in additions to the kubeconfig text, which may be empty. An
// existing entry keeps the user's own settings, such as a namespace. The current context is set only if text
// has no contexts. Merge returns Conflict if a name is already used for a different entry.
func Merge(text []byte, additions ...[]byte) ([]byte, error) {
	more, err := parseAll(additions)
	if err != nil {
		return nil, err
	}
	return merge(text, more)
}

// parseAll returns the root mapping of each kubeconfig.
func parseAll(texts [][]byte) ([]*yaml.Node, error) {
	var roots []*yaml.Node
	for _, text := range texts {
		file, err := parse(text)
		if err != nil {
			return nil, err
		}
		roots = append(roots, file.Content[0])
	}
	return roots, nil
}

func merge(text []byte, additions []*yaml.Node) ([]byte, error) {
	file, err := parse(text)
	if err != nil {
		return nil, err
	}

	for _, addition := range additions {
		keepCurrentContext(file.Content[0], addition)
		for pair := range slices.Chunk(addition.Content, 2) {
			if err := mergeField(file.Content[0], pair[0], pair[1]); err != nil {
				return nil, err
			}
		}
	}

	var out bytes.Buffer
	if file.Line == 0 && len(bytes.TrimSpace(text)) > 0 { // the file has only comments, which the parser drops
		out.Write(append(usertext.Decode(text), '\n'))
	}

	encoder := yaml.NewEncoder(&out)
	encoder.SetIndent(2)
	if err := errors.Join(encoder.Encode(file), encoder.Close()); err != nil {
		return nil, fmt.Errorf("write YAML: %w", err)
	}

	if _, err := parse(out.Bytes()); err != nil { // a replaced value defined an anchor that is still referenced
		return nil, fault.New(fault.Conflict, "its YAML anchors cannot be preserved: add the cluster by hand")
	}
	return out.Bytes(), nil
}

var errNoKubeconfig = fault.New(fault.Invalid, "not a valid kubeconfig: run \"kubectl config "+
	"view\" for details")

// parse parses a kubeconfig into a YAML document that contains one mapping.
func parse(text []byte) (*yaml.Node, error) {
	var file yaml.Node
	decoder := yaml.NewDecoder(bytes.NewReader(withoutJSONEscapes(text)))
	err := decoder.Decode(&file)
	if errors.Is(err, io.EOF) {
		return &yaml.Node{Kind: yaml.DocumentNode, Content: []*yaml.Node{{Kind: yaml.MappingNode}}}, nil
	}
	if err != nil || len(file.Content) != 1 || file.Content[0].Kind != yaml.MappingNode {
		return nil, errNoKubeconfig
	}
	if kind := at(file.Content[0], "kind"); isSet(kind) && kind.Value != "Config" {
		return nil, errNoKubeconfig
	}

	// kubectl accepts a second YAML document and a merge key, so report them with specific errors instead of
	// errNoKubeconfig, whose advice would not help.
	if !errors.Is(decoder.Decode(new(yaml.Node)), io.EOF) {
		return nil, fault.New(fault.Invalid, "it has a second YAML document, which kubectl ignores: remove the "+
			"\"---\" separator and everything after it")
	}
	// Adding a list here would override a list that the "<<" merge key brings in.
	if merged := at(file.Content[0], "<<"); !merged.IsZero() {
		return nil, fault.New(fault.Conflict, "line %d uses a YAML merge key (\"<<\"): add the "+
			"cluster by hand", merged.Line)
	}

	file.Content[0].Style = 0 // kubectl parses a file that starts with { as JSON
	return &file, nil
}

// withoutJSONEscapes requotes the strings in a JSON file, because the YAML parser does not support all JSON
// escapes.
func withoutJSONEscapes(text []byte) []byte {
	if !json.Valid(text) {
		return text
	}
	return jsonString.Compiled().ReplaceAllFunc(text, func(quoted []byte) []byte {
		var s string
		if !bytes.Contains(quoted, []byte(`\`)) || json.Unmarshal(quoted, &s) != nil {
			return quoted
		}
		return strconv.AppendQuote(nil, s)
	})
}

var jsonString = lazy.MustCompile(`"(?:[^"\\]|\\.)*"`)

func mergeField(root, key, value *yaml.Node) error {
	have := at(root, key.Value)
	switch {
	case have.IsZero():
		root.Content = append(root.Content, key, value)
	case have.Kind == yaml.ScalarNode && !isSet(have):
		*have = *value
	case have.Kind != value.Kind:
		return errNoKubeconfig
	}

	if have.Kind != yaml.SequenceNode || slices.Equal(have.Content, value.Content) {
		return nil
	}
	for _, entry := range value.Content {
		if err := mergeEntry(have, key.Value, entry); err != nil {
			return err
		}
	}
	return nil
}

// keepCurrentContext removes current-context from an addition, unless the file has neither contexts nor a
// current context. Some users deliberately set no current context, so that no command reaches a cluster by
// mistake.
func keepCurrentContext(root, addition *yaml.Node) {
	const current = "current-context"
	if len(at(root, "contexts").Content) == 0 && !isSet(at(root, current)) {
		return
	}
	for i := 0; i < len(addition.Content); i += 2 {
		if addition.Content[i].Value == current {
			addition.Content = slices.Delete(addition.Content, i, i+2)
			return
		}
	}
}

func isSet(scalar *yaml.Node) bool { return scalar.Value != "" && scalar.ShortTag() != "!!null" }

func mergeEntry(list *yaml.Node, field string, entry *yaml.Node) error {
	have := named(list, entry)
	if have == nil {
		list.Content = append(list.Content, entry)
		return nil
	}
	if err := checkSame(field, have, entry); err != nil {
		return err
	}
	if field == "users" { // the binary or the key file may have moved
		for _, key := range []string{"command", "args"} {
			*at(have, "user", "exec", key) = *at(entry, "user", "exec", key)
		}
	}
	return nil
}

// named returns the element of list that has the same name as entry, or nil.
func named(list, entry *yaml.Node) *yaml.Node {
	for _, n := range list.Content {
		if at(n, "name").Value == at(entry, "name").Value {
			return n
		}
	}
	return nil
}

// checkSame returns Conflict unless two entries with the same name are equivalent.
func checkSame(field string, have, entry *yaml.Node) error {
	same := func(path ...string) bool { return at(have, path...).Value == at(entry, path...).Value }
	switch {
	case field == "clusters" && same("cluster", "server"):
	case field == "contexts" && same("context", "cluster") && same("context", "user"):
	case field == "users" && slices.ContainsFunc(at(have, "user", "exec", "args").Content,
		func(arg *yaml.Node) bool { return arg.Value == PluginFlag }):
	default:
		return fault.New(fault.Conflict, "its %s already include a different entry named %s: rename or "+
			"delete that entry",
			field, at(entry, "name").Value)
	}
	return nil
}

// at returns the value at a path of mapping keys, or a zero node if there is none.
func at(n *yaml.Node, path ...string) *yaml.Node {
	if len(path) == 0 {
		return n
	}
	for i := 0; n.Kind == yaml.MappingNode && i+1 < len(n.Content); i += 2 {
		if n.Content[i].Value == path[0] {
			return at(n.Content[i+1], path[1:]...)
		}
	}
	return new(yaml.Node)
}
