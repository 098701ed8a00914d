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

// BasePrefix starts the YAML comment that records a resource's hash at the time when the file's author read
// the resource.
const BasePrefix = "# base: "

// ExportPrefix starts the YAML comment that identifies the export from which a resource came. Each run of
// "iapmesh get -o yaml" has its own ID of 16 hexadecimal digits.
const ExportPrefix = "# export: "

var exportID = lazy.MustCompile(`^[0-9a-f]{16}$`)

// Bases returns the hashes in the BasePrefix comments, keyed by kind/name as in ApplyRequest. The docs must
// be the result of parsing data with Parse. A comment applies to the document below it. All errors are
// Invalid.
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

// Exports is like Bases, but returns the IDs in the ExportPrefix comments. A line with anything other than an
// ID after the prefix is an ordinary comment.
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

// comment is a line of a file that starts with a given prefix.
type comment struct {
	line  int
	text  string // the text after the prefix
	above string // kind/name of the next document; empty at the end of the file
}

func commentsWith(prefix, file string, data []byte, docs []Document) ([]comment, error) {
	firstLines := make([]int, len(docs)) // first line of each document, in ascending order
	for i, d := range docs {
		_, line, _ := strings.Cut(strings.TrimPrefix(d.Source, file), ":")
		firstLines[i], _ = strconv.Atoi(line)
	}

	data = usertext.Decode(data)

	var found []comment
	n := 0
	for line := range bytes.Lines(data) {
		n++
		text, ok := strings.CutPrefix(strings.TrimRight(string(line), " \t\n"), prefix)
		if !ok {
			continue
		}

		c := comment{line: n, text: text}
		if i, _ := slices.BinarySearch(firstLines, n+1); i < len(docs) {
			c.above = docs[i].Ref().String()
		}
		found = append(found, c)
	}
	return found, nil
}

// Diff compares two versions of a resource, each of which is JSON or empty. It returns the lines of a unified
// diff of their YAML, without the header, so each line starts with @, +, - or a space. The result is empty if
// the versions are equal.
func Diff(before, after []byte) ([]string, error) {
	before, err := strictyaml.FromJSON(before)
	if err != nil {
		return nil, err
	}
	if after, err = strictyaml.FromJSON(after); err != nil {
		return nil, err
	}
	const head = 3 // lines in the diff header
	lines := strings.Split(strings.TrimSuffix(string(diff.Diff("", before, "", after)), "\n"), "\n")
	return lines[min(head, len(lines)):], nil
}
