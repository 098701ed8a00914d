// Package kubeconfig adds clusters to a user's kubeconfig.
//
// Invariants. It changes only entries that it could have written, and keeps all others, with their comments.
// The file is replaced as a whole, or not at all. No error has a value of the file, which may be a secret.
//
// cmd/iapmesh says what the entries are.
package kubeconfig

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"

	"go.yaml.in/yaml/v4"

	"github.com/iapmesh/iapmesh/internal/atomicfile"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/usertext"
)

// PluginFlag is among the arguments of the credential plugin of each user that Merge may replace.
const PluginFlag = "--exec-credential"

// Path returns the file to which kubectl would add: the first of KUBECONFIG that exists, or else its last
// one. Without KUBECONFIG, it is ~/.kube/config.
func Path() (string, error) {
	files := filepath.SplitList(os.Getenv("KUBECONFIG"))
	files = slices.DeleteFunc(files, func(f string) bool { return f == "" })
	for i, file := range files {
		if _, err := os.Stat(file); err == nil || i == len(files)-1 {
			return file, nil
		}
	}
	home, err := os.UserHomeDir()
	return filepath.Join(home, ".kube", "config"), err
}

// Add merges kubeconfigs into a file, which need not exist. It takes the same lock as kubectl.
func Add(path string, additions ...[]byte) error {
	if err := os.MkdirAll(filepath.Dir(path), 0o700); err != nil {
		return err
	}
	lock, err := os.OpenFile(path+".lock", os.O_CREATE|os.O_EXCL, 0o600)
	if errors.Is(err, fs.ErrExist) {
		return fault.New(fault.Conflict, "another program is changing it: try again, or delete %s.lock", path)
	} else if err != nil {
		return err
	}
	_ = lock.Close() // it is empty
	defer os.Remove(lock.Name())
	if target, err := filepath.EvalSymlinks(path); err == nil { // a link stays one
		path = target
	} else if target, err := os.Readlink(path); err == nil {
		return fault.New(fault.NotFound,
			"it is a link to %s, which is missing: create that file, or delete the link", target)
	}
	mode := fs.FileMode(0o600)
	if info, err := os.Stat(path); err == nil {
		mode = info.Mode().Perm()
	}
	text, err := os.ReadFile(path)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	if text, err = Merge(text, additions...); err != nil {
		return err
	}
	return atomicfile.Write(path, text, mode)
}

// Merge adds the clusters, users and contexts of kubeconfigs to one that may be empty. A cluster or context
// that it has already stays as it is, with what the user has added, such as a namespace. So does the current
// context. The error is Conflict if a name means something else there.
func Merge(text []byte, additions ...[]byte) ([]byte, error) {
	file, err := parse(text)
	if err != nil {
		return nil, err
	}
	for _, addition := range additions {
		more, err := parse(addition)
		if err != nil {
			return nil, err
		}
		for pair := range slices.Chunk(more.Content[0].Content, 2) {
			if err := mergeField(file.Content[0], pair[0], pair[1]); err != nil {
				return nil, err
			}
		}
	}
	var out bytes.Buffer
	if file.Line == 0 && len(bytes.TrimSpace(text)) > 0 { // it has only comments, which the parser drops
		comments, err := usertext.Decode(text)
		if err != nil {
			return nil, err
		}
		out.Write(append(comments, '\n'))
	}
	encoder := yaml.NewEncoder(&out)
	encoder.SetIndent(2)
	if err := errors.Join(encoder.Encode(file), encoder.Close()); err != nil {
		return nil, fmt.Errorf("write YAML: %w", err)
	}
	if _, err := parse(out.Bytes()); err != nil { // a replaced user had an anchor that others need
		return nil, fault.New(fault.Conflict, "its YAML anchors cannot be kept: add the cluster by hand")
	}
	return out.Bytes(), nil
}

var errNoKubeconfig = fault.New(fault.Invalid, `it is not a valid kubeconfig: "kubectl config view" says why`)

// parse returns a document with one mapping.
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
	// kubectl takes both, so it would not say what is wrong.
	if !errors.Is(decoder.Decode(new(yaml.Node)), io.EOF) {
		return nil, fault.New(fault.Invalid, `it has a second YAML document, which kubectl ignores: remove the `+
			`line "---" after the first one, and what follows it`)
	}
	if merged := at(file.Content[0], "<<"); !merged.IsZero() { // a new list would hide the one that it brings
		return nil, fault.New(fault.Conflict, `line %d merges fields by "<<": add the cluster by hand`, merged.Line)
	}
	file.Content[0].Style = 0 // kubectl takes what begins with { for JSON
	return &file, nil
}

// withoutJSONEscapes writes the strings of a JSON file again. The YAML parser lacks some of their escapes.
func withoutJSONEscapes(text []byte) []byte {
	if !json.Valid(text) {
		return text
	}
	return jsonString.ReplaceAllFunc(text, func(quoted []byte) []byte {
		var s string
		if !bytes.Contains(quoted, []byte(`\`)) || json.Unmarshal(quoted, &s) != nil {
			return quoted
		}
		return strconv.AppendQuote(nil, s)
	})
}

var jsonString = regexp.MustCompile(`"(?:[^"\\]|\\.)*"`)

func mergeField(root, key, value *yaml.Node) error {
	have := at(root, key.Value)
	switch {
	case have.IsZero():
		root.Content = append(root.Content, key, value)
	case have.Kind == yaml.ScalarNode && (have.Value == "" || have.ShortTag() == "!!null"):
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

func mergeEntry(list *yaml.Node, field string, entry *yaml.Node) error {
	name := at(entry, "name").Value
	i := slices.IndexFunc(list.Content, func(n *yaml.Node) bool { return at(n, "name").Value == name })
	if i < 0 {
		list.Content = append(list.Content, entry)
		return nil
	}
	same := func(path ...string) bool { return at(list.Content[i], path...).Value == at(entry, path...).Value }
	switch {
	case field == "clusters" && same("cluster", "server"):
	case field == "contexts" && same("context", "cluster") && same("context", "user"):
	case field == "users" && slices.ContainsFunc(at(list.Content[i], "user", "exec", "args").Content,
		func(arg *yaml.Node) bool { return arg.Value == PluginFlag }):
		list.Content[i] = entry
	default:
		return fault.New(fault.Conflict, "its %s have another entry with the name %s: rename or delete that one",
			field, name)
	}
	return nil
}

// at returns the value below these keys; a zero node if there is none.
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
