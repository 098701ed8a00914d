package resource

import (
	"bytes"
	"encoding/hex"
	"slices"
	"strconv"
	"strings"

	"github.com/rogpeppe/go-internal/diff"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/lazy"
	"github.com/iapmesh/iapmesh/internal/text/strictyaml"
	"github.com/iapmesh/iapmesh/internal/text/usertext"
)

// BasePrefix begins the comment in which a file names the hash of a resource as its writer read it.
const BasePrefix = "# base: "

// ExportPrefix begins the comment that identifies the export which a resource comes from. Each run of
// "iapmesh get -o yaml" has an ID of its own: 16 hexadecimal digits.
const ExportPrefix = "# export: "

var exportID = lazy.MustCompile(`^[0-9a-f]{16}$`)

// Bases returns the hashes of the BasePrefix comments by kind/name, as ApplyRequest takes them. docs is what
// Parse read from data. A comment belongs to the document below it. Errors: Invalid.
func Bases(file string, data []byte, docs []Document) (map[string][]byte, error) {
	found, err := commentsWith(BasePrefix, file, data, docs)
	if err != nil {
		return nil, err
	}

	bases := map[string][]byte{}
	for _, c := range found {
		hash, err := hex.DecodeString(c.text)
		if err != nil || len(hash) != 32 {
			return nil, fault.New(fault.Invalid,
				"%s:%d: base: expected 64 hexadecimal digits, as printed by \"iapmesh get -o yaml\"", file, c.line)
		}
		if c.above != "" {
			bases[c.above] = hash
		}
	}
	return bases, nil
}

// Exports is Bases for the IDs of the ExportPrefix comments. A line with any other text after the prefix is
// an ordinary comment.
func Exports(file string, data []byte, docs []Document) (map[string]string, error) {
	found, err := commentsWith(ExportPrefix, file, data, docs)
	if err != nil {
		return nil, err
	}

	exports := map[string]string{}
	for _, c := range found {
		if c.above != "" && exportID.MatchString(c.text) {
			exports[c.above] = c.text
		}
	}
	return exports, nil
}

// comment is a line of a file that begins with a given prefix.
type comment struct {
	line  int
	text  string // after the prefix
	above string // kind/name of the next document; empty at the end of the file
}

func commentsWith(prefix, file string, data []byte, docs []Document) ([]comment, error) {
	begins := make([]int, len(docs)) // lines, rising as Parse goes through the file
	for i, d := range docs {
		_, line, _ := strings.Cut(strings.TrimPrefix(d.Source, file), ":")
		begins[i], _ = strconv.Atoi(line)
	}

	data, err := usertext.Decode(data)
	if err != nil {
		return nil, fault.New(fault.Invalid, "%s: %w", file, err)
	}

	var found []comment
	n := 0
	for line := range bytes.Lines(data) {
		n++
		text, ok := strings.CutPrefix(strings.TrimRight(string(line), " \t\n"), prefix)
		if !ok {
			continue
		}

		c := comment{line: n, text: text}
		if i, _ := slices.BinarySearch(begins, n+1); i < len(docs) {
			c.above = docs[i].Ref().String()
		}
		found = append(found, c)
	}
	return found, nil
}

// Diff compares two states of a resource, each JSON or empty. It returns the lines of a unified diff of their
// YAML, without the head: each begins with @, +, - or a space. There are none if both are the same.
func Diff(before, after []byte) ([]string, error) {
	before, err := strictyaml.FromJSON(before)
	if err != nil {
		return nil, err
	}
	if after, err = strictyaml.FromJSON(after); err != nil {
		return nil, err
	}
	const head = 3 // lines
	lines := strings.Split(strings.TrimSuffix(string(diff.Diff("", before, "", after)), "\n"), "\n")
	return lines[min(head, len(lines)):], nil
}
